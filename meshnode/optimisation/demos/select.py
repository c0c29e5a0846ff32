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
from typing import TYPE_CHECKING, Any, ClassVar

import msgspec

from consensus.bft.quorum import Round
from consensus.machines.rounds import MAX_VALIDATORS, OpenRound, RoundState
from consensus.selection.agreement import Rules
from consensus.selection.candidates import Candidate, merge
from consensus.selection.choice import Weights, choose
from meshnode.core.node_identity import node_id_of
from meshnode.core.serialization import pack, unpack
from meshnode.core.text.json_text import to_common_json
from meshnode.core.text.redaction import hide_in_text
from meshnode.errors import InvalidInput, MeshError, Overloaded
from meshnode.evaluation.dataset import read_all
from meshnode.evaluation.scheduler.eligible_nodes import can_run, no_eligible_node_error
from meshnode.evaluation.state_loading import state_as_object
from meshnode.mesh import Caller, ChannelName, Mesh, Request, State
from meshnode.optimisation.demos import weights as weighing
from meshnode.optimisation.demos.estimate import LOCAL_CANDIDATES_PER_DEMO, estimated_runs
from meshnode.optimisation.demos.journal import RoundJournal
from meshnode.optimisation.demos.program_runner import CandidateRunner
from meshnode.optimisation.demos.progress import RoundProgress, RoundProgressBoard
from meshnode.optimisation.demos.result import Selection, of_proof, selection_of
from meshnode.optimisation.demos.round_spec import RoundSpec
from meshnode.optimisation.demos.scoring_contexts import RUNS
from meshnode.optimisation.demos.validator import Validator
from meshnode.optimisation.demos.vote_message import VoteMessage

if TYPE_CHECKING:
    from meshnode.evaluation.dataset import Examples
    from meshnode.optimisation.demos.journal import SignedMessageLog

MIN_VALIDATORS = 2
BYZANTINE_VALIDATORS = 4  # the minimum that tolerates one Byzantine validator
QUORUM_CHECK_S = 0.25
OPEN_S = 10.0  # how long opening a round waits for a leader
ID_PREFIX = 24  # hex digits that a reopened round shares with the first
MAX_CONCURRENT_ROUNDS = 4  # per node
REMEMBERED = 10_000  # rounds; far more than the log retains
LOCAL_PART = 0.25  # fraction of the deadline reserved for local selection
ROUND_TRIP_S = 1.0  # allowed for the round trip when delegating


class Invited(msgspec.Struct, array_like=True, frozen=True):
    """The response to an `Invite`: the node's 32-byte Ed25519 public key.

    The node id is the key's hash, which prevents impersonation.
    """

    public_key: bytes


class Invite(Request[Invited], array_like=True, frozen=True):
    """An invitation to validate a round for a program."""

    command: ClassVar[str] = "mesh.demos.invite"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = Invited

    program: str


class Begin(Request[bool], array_like=True, frozen=True):
    """A request to join a round that is, or soon will be, in the log. Acknowledged immediately."""

    command: ClassVar[str] = "mesh.demos.begin"
    reply: ClassVar[Any] = bool

    task: RoundSpec


class SelectionUpdate(msgspec.Struct, frozen=True):
    """One item of a selection stream: progress, or the final result."""

    progress: RoundProgress | None = None
    chosen: Selection | None = None


class SelectDemos(Request[SelectionUpdate], array_like=True, frozen=True):
    """A request to run `Demos.select` on the receiving node. train: a packed list of examples.

    The response streams progress updates and ends with the selection.
    """

    command: ClassVar[str] = "mesh.demos.select"
    reply: ClassVar[Any] = SelectionUpdate

    program: str
    train: bytes
    k: int = 8
    metric: str = "exact"
    deadline_s: float = 60.0
    threshold: float | None = 0.5
    weights: Weights | None = None
    state: bytes = b""
    labelled: int = 16
    runs: int = RUNS


class GetRecentRounds(Request[list[RoundProgress]], array_like=True, frozen=True):
    """A request for the latest progress of a node's recent rounds."""

    command: ClassVar[str] = "mesh.demos.recent"
    reply: ClassVar[Any] = list[RoundProgress]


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
        deadline_s: float = 60.0,
        threshold: float | None = 0.5,
        state: Any = None,
        labelled: int = 16,
        runs: int = RUNS,
        on_progress: Callable[[RoundProgress], None] | None = None,
    ) -> Selection:
        """Choose k demos for a program from a training set. Raises InvalidInput for invalid data or arguments.

        train: examples or the path of a data file, as for `evaluate`.
        weights: integers (see `consensus.selection.choice`); None uses the shared variables (see `weights`).
        threshold: the minimum score for a run to become a demo; None accepts any truthy score.
        state: the program's initial state, as for `evaluate`.
        labelled: the number of labelled examples a DSPy program sees while bootstrapping.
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
            deadline_s * (1 - LOCAL_PART),
            threshold,
            state=to_common_json(state_as_object(state)) if state else b"",
            labelled=labelled,
            runs=runs,
        )
        report = on_progress or (lambda _: None)
        stop = self._board.listen(
            lambda one: report(one) if one.round_id[:ID_PREFIX] == task.round_id[:ID_PREFIX] else None
        )
        end = asyncio.get_running_loop().time() + deadline_s
        try:
            return await self._chosen(task, k, weights, end, report)
        finally:
            stop()

    async def _chosen(
        self, task: RoundSpec, k: int, weights: Weights | None, end: float, report: Callable[[RoundProgress], None]
    ) -> Selection:
        try:
            if not can_run(self._mesh.me, task.program, {}):
                return await self._delegate(task, k, weights, end, report)
            async with asyncio.timeout_at(end - LOCAL_PART / (1 - LOCAL_PART) * task.deadline_s):
                state = await self._decide(task, k, weights)
        except TimeoutError as error:
            reason = str(error) or f"no decision within {task.deadline_s:.1f} s: {self._describe_phase(task)}"
        except MeshError as error:
            reason = hide_in_text(str(error))
        else:
            proof = state.proof()
            assert proof is not None, "a decided round must have a proof"
            return of_proof(proof)
        self._board.report(RoundProgress(round_id=task.round_id, program=task.program, phase="local", reason=reason))
        return await self._select_locally(
            task, Rules(task.program, k, weights or weighing.known(self._weights_in())), end, reason
        )

    async def _delegate(
        self, task: RoundSpec, k: int, weights: Weights | None, end: float, report: Callable[[RoundProgress], None]
    ) -> Selection:
        """Delegate to a node that can run the program, with failover. Raises MeshError if all fail."""
        loop = asyncio.get_running_loop()
        eligible = [one for one in self._mesh.members() if can_run(one, task.program, {})]
        failed: MeshError = no_eligible_node_error(self._mesh.members(), task.program, {})
        for member in sorted(eligible, key=lambda one: (one.busy - one.slots, one.name)):
            left_s = end - loop.time() - ROUND_TRIP_S
            if left_s <= 0:
                break
            wanted = SelectDemos(
                task.program,
                task.train,
                k,
                task.metric,
                left_s,
                task.threshold,
                weights,
                task.state,
                task.labelled,
                task.runs,
            )
            try:
                async for step in self._mesh.stream(member.node_id, wanted, timeout_s=left_s + ROUND_TRIP_S / 2):
                    if step.progress is not None:
                        report(step.progress)
                    if step.chosen is not None:
                        return step.chosen
            except InvalidInput:
                raise
            except MeshError as error:
                failed = error
        raise failed

    # A round.

    async def _decide(self, task: RoundSpec, k: int, weights: Weights | None) -> RoundState:
        """Hold a round, and reopen it among the remaining nodes whenever it loses its quorum."""
        self._mesh.state.follow()
        loop = asyncio.get_running_loop()
        end = loop.time() + task.deadline_s
        while (state := await self._hold_round(task, k, weights)) is None:
            round_id = task.round_id[:ID_PREFIX] + secrets.token_hex(16)[ID_PREFIX:]
            task = msgspec.structs.replace(task, round_id=round_id, deadline_s=end - loop.time())
        return state

    async def _hold_round(self, task: RoundSpec, k: int, weights: Weights | None) -> RoundState | None:
        """Return the decided round, or None if too many validators have died or left. Raises TimeoutError."""
        validators = await self._invite(task, k)
        rules = Rules(task.program, k, weights or await weighing.read(self._weights_in(), self._name, OPEN_S))
        opened = OpenRound(task.round_id, self._mesh_id(), validators, rules)
        await self._mesh.state.propose(opened, timeout_s=min(OPEN_S, task.deadline_s))
        me = self._mesh.me.node_id
        requests = [
            self._mesh.request(peer, Begin(task), timeout_s=max(1.0, task.deadline_s / 5))
            for peer in validators
            if peer != me
        ]
        validator, running = self._take_part(task)
        await asyncio.gather(*requests, return_exceptions=True)
        quorum = Round("", "", validators).quorum
        while not running.done():
            if (
                sum(one.node_id in validators and one.state in ("alive", "suspect") for one in self._mesh.members())
                < quorum
            ):
                running.cancel()
                with contextlib.suppress(OSError):
                    self._journal.end(task.round_id)
                break
            await asyncio.wait([running], timeout=QUORUM_CHECK_S)
        state = validator.state
        if state is not None and state.phase == "decided":
            return state
        if running.done():
            raise TimeoutError
        return None

    async def _invite(self, task: RoundSpec, k: int) -> dict[str, bytes]:
        eligible = [one.node_id for one in self._mesh.members() if can_run(one, task.program, {})][:MAX_VALIDATORS]
        timeout_s = min(5.0, task.deadline_s / 5)
        answers = await asyncio.gather(
            *(self._mesh.request(peer, Invite(task.program), timeout_s=timeout_s) for peer in eligible),
            return_exceptions=True,
        )
        found = {
            peer: answer.public_key
            for peer, answer in zip(eligible, answers, strict=True)
            if isinstance(answer, Invited) and node_id_of(answer.public_key) == peer
        }
        runs = estimated_runs(len(unpack(task.train)), max(1, len(found)), k, task.runs)
        self._board.report(
            RoundProgress(
                round_id=task.round_id, program=task.program, phase="invited", spoken=len(found), estimated_runs=runs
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
        if not task.round_id.isalnum() or not 0 < task.deadline_s <= 24 * 3600:
            raise InvalidInput("a round needs an alphanumeric id and a deadline of at most a day")
        self._mesh.state.follow()
        self._take_part(task)
        return True

    async def _answer_choose(self, message: SelectDemos, _caller: Caller) -> AsyncGenerator[SelectionUpdate, None]:
        steps: asyncio.Queue[SelectionUpdate] = asyncio.Queue()
        choosing = asyncio.get_running_loop().create_task(
            self.select(
                message.program,
                unpack(message.train),
                k=message.k,
                metric=message.metric,
                weights=message.weights,
                deadline_s=message.deadline_s,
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

    async def _select_locally(self, task: RoundSpec, rules: Rules, end: float, reason: str) -> Selection:
        loop = asyncio.get_running_loop()
        bench = CandidateRunner(self._mesh, task)
        left = max(0.0, end - loop.time())
        found = await bench.demos(
            bench.source, LOCAL_CANDIDATES_PER_DEMO * rules.k, task.round_id, loop.time() + 0.4 * left
        )
        merged = merge(Candidate(demo, trace, self._mesh.me.node_id) for demo, trace in found)
        scores = await bench.scores(merged, rules.k, loop.time() + 0.5 * left)
        return selection_of(choose(merged, scores, rules.k, rules.weights), decided="local", reason=reason)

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


def _validator(*given: Any, **named: Any) -> Validator:
    """Create the default validator, importing it on first use."""
    return Validator(*given, **named)
