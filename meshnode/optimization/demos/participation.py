"""A node's validators: joins the rounds that it is invited to, serves their requests, and resumes them on restart."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import hashlib
from collections.abc import Callable
from pathlib import Path

import msgspec

from meshnode.core.run_warnings import RunWarnings, active_warnings
from meshnode.core.text.redaction import hide_in_text
from meshnode.errors import BudgetUsedUp, Closed, InvalidInput, Overloaded
from meshnode.evaluation.scheduler.code_view import view_for
from meshnode.mesh import Caller, Mesh
from meshnode.models.limits.run_budget import note_budget
from meshnode.optimization.demos.journal import RoundJournal, SignedMessageLog
from meshnode.optimization.demos.messages import Begin, EndRound, KeepRound, ValidatorStatus
from meshnode.optimization.demos.progress import RoundProgressBoard
from meshnode.optimization.demos.round_evaluations import Memory
from meshnode.optimization.demos.round_spec import MAX_DEADLINE_S, RoundSpec
from meshnode.optimization.demos.shared_scoring import Reports, ScoreRuns, SharedScoring, TakeRuns
from meshnode.optimization.demos.validator import Validator
from meshnode.optimization.demos.vote_message import VoteMessage
from meshnode.programs.tasks.result import TaskError
from meshnode.recovery import Reason

MAX_CONCURRENT_ROUNDS = 4
REMEMBERED_ROUNDS = 10_000  # far more than the log retains
REMEMBERED_SELECTIONS = 8

_NOT_IN_ROUND = ValidatorStatus(error=TaskError("Closed", "it is not in the round", code=Closed.code))


class Participation:
    """The rounds that this node validates. make: creates a validator."""

    def __init__(
        self,
        mesh: Mesh,
        folder: Path | None,
        board: RoundProgressBoard,
        make: Callable[[Mesh, RoundSpec, SignedMessageLog], Validator],
    ) -> None:
        self._mesh, self._board, self._make = mesh, board, make
        self._journal = RoundJournal(folder)
        self._validators: dict[str, Validator] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._warnings: dict[str, RunWarnings] = {}  # by round
        self._ended: dict[str, ValidatorStatus] = {}  # by round, the newest last
        self._memories: dict[bytes, Memory] = {}  # by selection, the newest last

    def serve(self) -> None:
        """Respond to coordinators and to other validators."""
        self._mesh.serve(Begin, self._on_begin)
        self._mesh.serve(KeepRound, self._on_keep)
        self._mesh.serve(EndRound, self._on_end)
        self._mesh.serve(ScoreRuns, self._on_score)
        self._mesh.serve(TakeRuns, self._on_take)
        self._mesh.serve(VoteMessage, self._on_vote)

    def resume(self) -> None:
        """Resume the rounds that a restart has interrupted."""
        for spec in self._journal.unfinished():
            if spec.round_id not in self._validators:
                self._join(spec, is_resumed=True)

    async def close(self) -> None:
        """Leave all rounds."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def memory_of(self, spec: RoundSpec) -> Memory:
        """Return this node's memory of a selection, so that its next round does not pay for any run again."""
        same = [spec.run or spec.round_id, spec.program, spec.metric, spec.state, spec.variables, spec.code]
        key = hashlib.sha256(msgspec.msgpack.encode([*same, self._mesh.me.app])).digest()
        memory = self._memories[key] = self._memories.pop(key, Memory({}, {}))
        if len(self._memories) > REMEMBERED_SELECTIONS:
            del self._memories[next(iter(self._memories))]
        return memory

    def _join(self, spec: RoundSpec, *, is_resumed: bool = False) -> None:
        note_budget(self._mesh, spec.account, spec.has_budget)
        self._mesh.state.follow()
        with contextlib.suppress(OSError):  # only prevents resuming; signed messages are in another file
            self._journal.begin(spec)
        mesh = view_for(self._mesh, spec.code, [spec.program])
        validator = self._validators[spec.round_id] = self._make(mesh, spec, self._journal.signed_log(spec.round_id))
        validator.bench.evaluations.remember(self.memory_of(spec))
        if is_resumed and spec.coordinator:  # the selection may have ended meanwhile
            validator.is_wanted.clear()
        # Only the specification says who pays, even if the coordinator is this node.
        context = contextvars.Context()
        self._warnings[spec.round_id] = RunWarnings()
        context.run(active_warnings.set, self._warnings[spec.round_id])
        running = asyncio.create_task(validator.run(), name=f"demos {spec.round_id}", context=context)
        self._tasks.add(running)

        def ended(done: asyncio.Task[None]) -> None:
            self._tasks.discard(done)
            del self._validators[spec.round_id]
            has_returned = not done.cancelled() and done.exception() is None
            self._remember(spec.round_id, self._status_of(validator) if has_returned else _NOT_IN_ROUND)
            del self._warnings[spec.round_id]
            if not done.cancelled():  # cancelled means shutdown, and the round may resume after a restart
                with contextlib.suppress(OSError):
                    self._journal.end(spec.round_id)
                done.result()  # logs a bug

        running.add_done_callback(ended)

    def _remember(self, round_id: str, status: ValidatorStatus) -> None:
        self._ended[round_id] = status
        if len(self._ended) > REMEMBERED_ROUNDS:
            del self._ended[next(iter(self._ended))]

    def _status_of(self, validator: Validator) -> ValidatorStatus:
        runner, error, failure = validator.bench, validator.error, None
        if error is not None:
            run_id = error.run_id if isinstance(error, BudgetUsedUp) else ""
            code = error.reason if error.reason == Reason.NO_SIGNAL else error.code
            failure = TaskError(type(error).__name__, hide_in_text(str(error)), code=code, run_id=run_id)
        progress = next((one for one in self._board.rounds() if one.round_id == validator.task.round_id), None)
        evaluations = runner.evaluations
        return ValidatorStatus(
            progress=progress,
            warnings=tuple(self._warnings.get(validator.task.round_id, ())),
            runs=len(evaluations.rows),
            waiting=evaluations.waiting,
            is_cut_short=runner.is_cut_short,
            error=failure,
            run_s=evaluations.run_s,
            sizes=tuple(runner.sizes),
        )

    def _on_begin(self, message: Begin, _caller: Caller) -> bool:
        spec = message.task
        if spec.round_id in self._validators:
            return True
        if spec.round_id in self._ended:
            return False  # never rejoin: without a data directory, the node could equivocate
        if sum(one.error is None for one in self._validators.values()) >= MAX_CONCURRENT_ROUNDS:
            raise Overloaded(f"this node is already in {MAX_CONCURRENT_ROUNDS} rounds; retry later")
        if not spec.round_id.isalnum() or not 0 < spec.deadline_s <= MAX_DEADLINE_S:
            raise InvalidInput("a round needs an alphanumeric id and a deadline of at most a day")
        self._join(spec)
        return True

    def _on_keep(self, message: KeepRound, caller: Caller) -> ValidatorStatus:
        if (validator := self._validators.get(message.round_id)) is None:
            return self._ended.get(message.round_id, _NOT_IN_ROUND)
        if caller.peer == validator.task.coordinator:
            validator.keep(message.absent, message.run_s)
        return self._status_of(validator)

    def _on_end(self, message: EndRound, caller: Caller) -> bool:
        validator = self._validators.get(message.round_id)
        if validator is not None and caller.peer == validator.task.coordinator:
            validator.leave(Closed("the node that requested the selection has ended the round"))
        return validator is not None

    async def _on_score(self, message: ScoreRuns, _caller: Caller) -> Reports:
        scoring = await self._scoring_in(message.round_id)
        return {} if scoring is None else await scoring.on_score(message)

    async def _on_take(self, message: TakeRuns, caller: Caller) -> list[int]:
        scoring = await self._scoring_in(message.round_id)
        return [] if scoring is None else scoring.on_take(message, caller.peer)

    async def _scoring_in(self, round_id: str) -> SharedScoring | None:
        if (validator := self._validators.get(round_id)) is None:
            raise Closed("this node is not in the round")
        return await validator.scoring()

    def _on_vote(self, message: VoteMessage, caller: Caller) -> None:
        if (validator := self._validators.get(message.round_id)) is not None:
            validator.receive(caller.peer, message.raw)
