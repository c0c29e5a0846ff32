"""Demo selection: opens rounds, joins other nodes' rounds, and falls back to local selection.

If the mesh cannot decide (a single validator, a partition, a timeout), `decided` is "local" and `reason`
explains why. Selection always ends within the deadline. A node that cannot run the program, such as a client, delegates
to one that can.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import AsyncGenerator, Callable
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from consensus.machines.rounds import MAX_VALIDATORS, OpenRound
from consensus.selection.agreement import Rules
from consensus.selection.candidates import Candidate, merge
from consensus.selection.choice import Chooser, Weights, choose
from meshnode.core.fan_out import request_all
from meshnode.core.node_identity import node_id_of
from meshnode.core.serialization import pack, unpack
from meshnode.core.text.json_text import to_common_json
from meshnode.core.text.redaction import hide_in_text
from meshnode.errors import InvalidInput, MeshError, Overloaded, RemoteError
from meshnode.evaluation.dataset import read_all
from meshnode.evaluation.scheduler.eligible_nodes import can_run, no_eligible_node_error
from meshnode.evaluation.state_loading import state_as_object
from meshnode.mesh import Caller, Member, Mesh, State
from meshnode.optimization.demos import weights as weighing
from meshnode.optimization.demos.estimate import LOCAL_CANDIDATES_PER_DEMO, MIN_DEADLINE_S, Plan, estimated_runs, plan
from meshnode.optimization.demos.journal import RoundJournal
from meshnode.optimization.demos.messages import Begin, GetRecentRounds, Invite, Invited, SelectDemos, SelectionUpdate
from meshnode.optimization.demos.program_runner import CandidateRunner, Outcome
from meshnode.optimization.demos.progress import RoundProgress, RoundProgressBoard
from meshnode.optimization.demos.result import Selection, of_proof, selection_of
from meshnode.optimization.demos.round_spec import MAX_DEADLINE_S, RUNS, RoundSpec
from meshnode.optimization.demos.shared_scoring import ScoreRuns
from meshnode.optimization.demos.validator import Validator
from meshnode.optimization.demos.vote_message import VoteMessage

if TYPE_CHECKING:
    from meshnode.evaluation.dataset import Examples
    from meshnode.optimization.demos.journal import SignedMessageLog

MIN_VALIDATORS = 2
BYZANTINE_VALIDATORS = 4  # the minimum that tolerates one Byzantine validator
PROBED_NODES = 3  # a program that fails on this many nodes is not worth a round
PROBE_PART = 0.1  # of a given deadline, at most
FALLBACK_DEADLINE_S = 600.0  # for a node of a release that cannot derive a deadline
OPEN_S = 10.0  # how long opening a round waits for a leader
ID_PREFIX = 24  # hex digits that a reopened round shares with the first
MAX_CONCURRENT_ROUNDS = 4  # per node
REMEMBERED = 10_000  # rounds; far more than the log retains
LOCAL_PART = 0.25  # fraction of the deadline reserved for local selection
ROUND_TRIP_S = 1.0  # allowed for the round trip when delegating


class Demos:
    """A node's demo selection service. `sign` and `public_key` are the node's; `mesh_id()` is valid after joining.

    make: the validator factory. weights_in: returns the state backend for shared variables; defaults to the mesh's
    state.
    """

    def __init__(
        self,
        mesh: Mesh,
        *,
        sign: Callable[[bytes], bytes],
        public_key: bytes,
        mesh_id: Callable[[], str],
        data_dir: Path | None = None,
        make: Callable[..., Validator] | None = None,
        weights_in: Callable[[], State] | None = None,
    ) -> None:
        self._mesh = mesh
        self._weights_in = weights_in or (lambda: mesh.state)
        self._sign = sign
        self._public_key = public_key
        self._mesh_id = mesh_id
        self._folder = data_dir / "demos" if data_dir is not None else None
        self.make = make or _validator
        self._board = RoundProgressBoard(self._publish)
        self._validators: dict[str, Validator] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._begun: dict[str, None] = {}  # rounds this process took part in, the newest last

    @cached_property
    def _journal(self) -> RoundJournal:
        return RoundJournal(self._folder)

    def serve(self) -> None:
        """Answer invitations and take part in rounds."""
        self._mesh.serve(Invite, self._answer_invite)
        self._mesh.serve(Begin, self._answer_begin)
        self._mesh.serve(ScoreRuns, self._answer_score)
        self._mesh.serve(VoteMessage, self._on_vote)
        self._mesh.serve(SelectDemos, self._answer_choose)
        self._mesh.serve(GetRecentRounds, lambda _message, _caller: self.rounds())

    def resume(self) -> None:
        """Resume rounds interrupted by a restart. Call once the log is reachable."""
        if self._folder is None or not self._folder.exists():
            return
        for task in self._journal.unfinished():
            if task.round_id not in self._validators:
                self._mesh.state.follow()
                self._take_part(task)

    async def close(self) -> None:
        """Stop participating in all rounds."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def rounds(self) -> list[RoundProgress]:
        """Return this node's recent rounds, most recently updated last."""
        return self._board.rounds()

    async def select(
        self,
        program: str,
        train: Examples,
        *,
        k: int = 8,
        metric: str = "exact",
        weights: Weights | None = None,
        deadline_s: float | None = None,
        threshold: float | None = 0.5,
        state: Any = None,
        labelled: int = 16,
        runs: int = RUNS,
        on_progress: Callable[[RoundProgress], None] | None = None,
    ) -> Selection:
        """Choose k demos for a program from a training set.

        Raises InvalidInput for invalid data or arguments, and RemoteError if every run of the program fails.

        train: examples or the path of a data file, as for `evaluate`.
        weights: integers (see `consensus.selection.choice`); None uses the shared variables (see `weights`).
        deadline_s: the time limit; None derives one that allows all runs.
        threshold: the minimum score for a run to become a demo; None accepts any truthy score.
        state: the program's initial state, as for `evaluate`.
        labelled: the number of labeled examples a DSPy program sees while bootstrapping.
        runs: the maximum number of scoring runs per node; the deadline may allow fewer.
        on_progress: called with each progress update.
        """
        examples = [dict(example) for example in await read_all(train)]
        given = weights or weighing.known(self._weights_in())
        if (wrong := Rules(program, k, given).error()) is not None:
            raise InvalidInput(wrong)
        if not examples:
            raise InvalidInput("the training set is empty; give at least one example")
        task = RoundSpec(
            secrets.token_hex(16),
            program,
            metric,
            pack(examples),
            0.0,  # set once it is planned
            threshold,
            state=to_common_json(state_as_object(state)) if state else b"",
            labelled=labelled,
            runs=runs,
        )
        report = on_progress or (lambda _: None)
        stop = self._board.listen(
            lambda one: report(one) if one.round_id[:ID_PREFIX] == task.round_id[:ID_PREFIX] else None
        )
        try:
            return await self._chosen(task, k, weights, deadline_s, report)
        finally:
            stop()

    async def _chosen(
        self,
        task: RoundSpec,
        k: int,
        weights: Weights | None,
        deadline_s: float | None,
        report: Callable[[RoundProgress], None],
    ) -> Selection:
        loop = asyncio.get_running_loop()
        started = loop.time()
        planned, run_s = Plan(deadline_s or MIN_DEADLINE_S, task.runs), 0.0
        try:
            if not can_run(self._mesh.me, task.program, {}):
                return await self._delegate(task, k, weights, deadline_s, report)
            run_s = await self._probe(task, k, deadline_s)
            slots = [one.slots for one in self._eligible(task)] or [1]
            planned = plan(len(unpack(task.train)), slots, k, task.runs, run_s, deadline_s)
            round_s = started + planned.deadline_s * (1 - LOCAL_PART) - loop.time()
            task = msgspec.structs.replace(task, deadline_s=round_s)
            async with asyncio.timeout(round_s):
                return await self._decide(task, k, weights, planned)
        except RemoteError:
            raise
        except TimeoutError as error:
            reason = str(error) or f"no decision within {task.deadline_s:.1f} s: {self._describe_phase(task)}"
        except MeshError as error:
            reason = hide_in_text(str(error))
        self._board.report(RoundProgress(round_id=task.round_id, program=task.program, phase="local", reason=reason))
        left_s = None if deadline_s is None else max(0.0, started + deadline_s - loop.time())
        rules = Rules(task.program, k, weights or weighing.known(self._weights_in()))
        alone = plan(len(unpack(task.train)), [self._mesh.me.slots], k, task.runs, run_s, left_s)
        return await self._select_locally(task, rules, alone, reason)

    def _eligible(self, task: RoundSpec) -> list[Member]:
        return [one for one in self._mesh.members() if can_run(one, task.program, {})]

    async def _probe(self, task: RoundSpec, k: int, deadline_s: float | None) -> float:
        """Return how long a run takes, or 0 if there is no time to find out. Raises RemoteError if all runs fail."""
        me = self._mesh.me.node_id
        others = [one.node_id for one in self._eligible(task) if one.node_id != me]
        runners = (CandidateRunner(self._mesh, task, one) for one in [me, *others][:PROBED_NODES])
        failures = []
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(
                MIN_DEADLINE_S * PROBED_NODES if deadline_s is None else PROBE_PART * deadline_s
            ):
                for runner in runners:
                    if (run_s := await runner.probe(k)) is not None:
                        return run_s
                    failures.append(runner.failure())
                raise failures[0]
        return 0.0

    async def _delegate(
        self,
        task: RoundSpec,
        k: int,
        weights: Weights | None,
        deadline_s: float | None,
        report: Callable[[RoundProgress], None],
    ) -> Selection:
        """Delegate to a node that can run the program, with failover. Raises MeshError if all fail."""
        loop = asyncio.get_running_loop()
        end = loop.time() + (MAX_DEADLINE_S if deadline_s is None else deadline_s)
        failed: MeshError = no_eligible_node_error(self._mesh.members(), task.program, {})
        for member in sorted(self._eligible(task), key=lambda one: (one.busy - one.slots, one.name)):
            left_s = end - loop.time() - ROUND_TRIP_S
            if left_s <= 0:
                break
            wanted = SelectDemos(
                task.program,
                task.train,
                k,
                task.metric,
                FALLBACK_DEADLINE_S if deadline_s is None else left_s,
                task.threshold,
                weights,
                task.state,
                task.labelled,
                task.runs,
                derives_deadline=deadline_s is None,
            )
            try:
                async for step in self._mesh.stream(member.node_id, wanted, timeout_s=left_s + ROUND_TRIP_S / 2):
                    if step.progress is not None:
                        report(step.progress)
                    if step.chosen is not None:
                        return step.chosen
            except (InvalidInput, RemoteError):
                raise
            except MeshError as error:
                failed = error
        raise failed

    # A round.

    async def _decide(self, task: RoundSpec, k: int, weights: Weights | None, planned: Plan) -> Selection:
        """Hold a round, and reopen it among the remaining nodes whenever it loses its quorum."""
        self._mesh.state.follow()
        loop = asyncio.get_running_loop()
        end = loop.time() + task.deadline_s
        task = msgspec.structs.replace(task, runs=planned.runs)
        while (validator := await self._hold_round(task, k, weights, planned)).has_lost_quorum:
            round_id = task.round_id[:ID_PREFIX] + secrets.token_hex(16)[ID_PREFIX:]
            task = msgspec.structs.replace(task, round_id=round_id, deadline_s=end - loop.time())
        proof = None if validator.state is None else validator.state.proof()
        if proof is None:
            if validator.bench.error and not validator.bench.has_scored:
                raise validator.bench.failure()
            raise TimeoutError
        return msgspec.structs.replace(of_proof(proof), warning=_warning(planned, validator.bench.is_cut_short))

    async def _hold_round(self, task: RoundSpec, k: int, weights: Weights | None, planned: Plan) -> Validator:
        """Open a round, and return this node's validator once it has finished."""
        validators = await self._invite(task, k, planned)
        rules = Rules(task.program, k, weights or await weighing.read(self._weights_in(), self._name, OPEN_S))
        opened = OpenRound(task.round_id, self._mesh_id(), validators, rules)
        await self._mesh.state.propose(opened, timeout_s=min(OPEN_S, task.deadline_s))
        others = (peer for peer in validators if peer != self._mesh.me.node_id)
        requests = asyncio.create_task(
            request_all(self._mesh, others, Begin(task), timeout_s=max(1.0, task.deadline_s / 5))
        )
        validator, running = self._take_part(task)
        validator.quorum_timeout_s = 0.0  # unlike the others, this node can reopen the round
        try:
            await asyncio.wait([running])
        finally:
            requests.cancel()
            await asyncio.gather(requests, return_exceptions=True)
        return validator

    async def _invite(self, task: RoundSpec, k: int, planned: Plan) -> dict[str, bytes]:
        eligible = [one.node_id for one in self._eligible(task)][:MAX_VALIDATORS]
        timeout_s = min(5.0, task.deadline_s / 5)
        responses = await request_all(self._mesh, eligible, Invite(task.program), timeout_s=timeout_s)
        found = {peer: one.public_key for peer, one in responses.replies.items() if node_id_of(one.public_key) == peer}
        runs = estimated_runs(len(unpack(task.train)), max(1, len(found)), k, task.runs)
        self._board.report(
            RoundProgress(
                round_id=task.round_id,
                program=task.program,
                phase="invited",
                spoken=len(found),
                estimated_runs=runs,
                reason=_warning(planned) or f"the deadline is {planned.deadline_s:,.0f} s",
            )
        )
        # A larger mesh never falls back to a crash-tolerant round: a dishonest node could force that by silencing
        # others.
        size = sum(one.state != "left" and task.program in one.programs for one in self._mesh.members())
        needed = BYZANTINE_VALIDATORS if size >= BYZANTINE_VALIDATORS else MIN_VALIDATORS
        if len(found) < needed:
            raise MeshError(f"a round needs {needed} nodes with the program, and {len(found)} answered")
        return found

    def _take_part(self, task: RoundSpec) -> tuple[Validator, asyncio.Task[None]]:
        with contextlib.suppress(OSError):  # only prevents resuming; signed messages are in another file
            self._journal.begin(task)
        signed_log: SignedMessageLog = self._journal.signed_log(task.round_id)
        validator = self.make(self._mesh, task, self._sign, signed_log, on_progress=self._board.report)
        self._validators[task.round_id] = validator
        self._begun[task.round_id] = None
        while len(self._begun) > REMEMBERED:
            del self._begun[next(iter(self._begun))]
        running = asyncio.get_running_loop().create_task(validator.run(), name=f"demos {task.round_id}")
        self._tasks.add(running)

        def ended(done: asyncio.Task[None]) -> None:
            self._tasks.discard(done)
            self._validators.pop(task.round_id, None)
            if not done.cancelled():  # cancelled means shutdown, and the round may resume after a restart
                with contextlib.suppress(OSError):
                    self._journal.end(task.round_id)

        running.add_done_callback(ended)
        return validator, running

    def _answer_invite(self, _message: Invite, _caller: Caller) -> Invited:
        return Invited(self._public_key)

    def _answer_begin(self, message: Begin, _caller: Caller) -> bool:
        task = message.task
        if task.round_id in self._validators:
            return True
        if task.round_id in self._begun:
            return False  # never rejoin: without a data directory, the node could equivocate
        if len(self._validators) >= MAX_CONCURRENT_ROUNDS:
            raise Overloaded(f"this node is already in {MAX_CONCURRENT_ROUNDS} rounds; retry later")
        if not task.round_id.isalnum() or not 0 < task.deadline_s <= MAX_DEADLINE_S:
            raise InvalidInput("a round needs an alphanumeric id and a deadline of at most a day")
        self._mesh.state.follow()
        self._take_part(task)
        return True

    async def _answer_score(self, message: ScoreRuns, _caller: Caller) -> list[Outcome]:
        validator = self._validators.get(message.round_id)
        if validator is None:
            raise InvalidInput("this node is not in the round")
        return await validator.outcomes(message.runs)

    async def _answer_choose(self, message: SelectDemos, _caller: Caller) -> AsyncGenerator[SelectionUpdate, None]:
        steps: asyncio.Queue[SelectionUpdate] = asyncio.Queue()
        choosing = asyncio.get_running_loop().create_task(
            self.select(
                message.program,
                unpack(message.train),
                k=message.k,
                metric=message.metric,
                weights=message.weights,
                deadline_s=None if message.derives_deadline else message.deadline_s,
                threshold=message.threshold,
                state=msgspec.json.decode(message.state) if message.state else None,
                labelled=message.labelled,
                runs=message.runs,
                on_progress=lambda progress: steps.put_nowait(SelectionUpdate(progress)),
            ),
            name="demos select",
        )
        choosing.add_done_callback(lambda _: steps.put_nowait(SelectionUpdate()))
        try:
            while (step := await steps.get()).progress is not None:
                yield step
            yield SelectionUpdate(chosen=await choosing)
        finally:
            choosing.cancel()
            await asyncio.gather(choosing, return_exceptions=True)

    def _on_vote(self, message: VoteMessage, caller: Caller) -> None:
        validator = self._validators.get(message.round_id)
        if validator is not None:
            validator.receive(caller.peer, message.raw)

    # Local fallback.

    async def _select_locally(self, task: RoundSpec, rules: Rules, planned: Plan, reason: str) -> Selection:
        loop = asyncio.get_running_loop()
        bench = CandidateRunner(self._mesh, msgspec.structs.replace(task, runs=planned.runs))
        limit = LOCAL_CANDIDATES_PER_DEMO * rules.k
        found = await bench.demos(bench.source, limit, loop.time() + 0.4 * planned.deadline_s)
        merged = merge(Candidate(demo, trace, self._mesh.me.node_id) for demo, trace in found)
        with contextlib.closing(bench):
            chooser = Chooser(merged, rules.k, rules.weights)
            scores = await bench.scores(merged, chooser, loop.time() + 0.5 * planned.deadline_s)
        if merged and bench.error and not bench.has_scored and can_run(self._mesh.me, task.program, {}):
            raise bench.failure()
        chosen = choose(merged, scores, rules.k, rules.weights)
        return selection_of(chosen, decided="local", reason=reason, warning=_warning(planned, bench.is_cut_short))

    def _describe_phase(self, task: RoundSpec) -> str:
        state = self._mesh.state.machine.rounds.get(task.round_id)
        if state is None:
            return "the round never began"
        return f"{state.spoken} of {len(state.validators)} validators had responded in phase {state.phase}"

    def _publish(self, report: RoundProgress) -> None:
        with contextlib.suppress(MeshError):
            self._mesh.publish(report)

    @property
    def _name(self) -> str:
        return self._mesh.me.name


def _warning(planned: Plan, is_cut_short: bool = False) -> str:
    """Describe the scoring runs that the deadline leaves out; empty if there are none."""
    if is_cut_short:
        return "scoring ran out of time before its last runs; give a longer deadline"
    if planned.share < 1:
        return f"the deadline allows only {planned.share:.0%} of the scoring runs; raise it, or give none"
    return ""


def _validator(*given: Any, **named: Any) -> Validator:
    """Create the default validator, importing it on first use."""
    return Validator(*given, **named)
