"""Chooses the demos of a selection: by the validators' vote, or on one node if the mesh cannot decide."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import asdict, replace

from consensus.selection.agreement import Rules
from consensus.selection.candidates import Candidate, merge
from consensus.selection.choice import Weights
from consensus.selection.ranking import chosen_in
from consensus.selection.scores import SCALE
from meshnode.core.logs import get_logger
from meshnode.core.run_warnings import collect_warnings, warn_of_outcome
from meshnode.core.text.json_text import from_json, to_json
from meshnode.core.text.redaction import hide_in_text
from meshnode.errors import BudgetUsedUp, MeshError, MeshTimeout, RemoteError, Unreachable
from meshnode.evaluation.run_writer import OpenRun
from meshnode.evaluation.scheduler.code_view import view_without
from meshnode.evaluation.scheduler.eligible_nodes import can_run, versions_of
from meshnode.evaluation.scheduler.node_tracker import Distributed
from meshnode.mesh import Mesh, State
from meshnode.optimization.demo_sizes import size_name
from meshnode.optimization.demos import weights
from meshnode.optimization.demos.coordinator import OPEN_S, Coordinator
from meshnode.optimization.demos.program_runner import CandidateRunner, finishes
from meshnode.optimization.demos.progress import RoundProgress, RoundProgressBoard, SelectionProgress
from meshnode.optimization.demos.request import SelectionRequest
from meshnode.optimization.demos.result import Selection, TriedSize, of_proof, selection_of
from meshnode.optimization.demos.round_evaluations import Memory
from meshnode.optimization.demos.round_spec import RoundSpec
from meshnode.programs.tasks.run_context import EnclosingJob, current_run
from meshnode.recovery import Reason

log = get_logger("meshnode.demos")

ROUNDS_PART = 0.65  # of a deadline; the rest is for the local fallback and the test
CUT_SHORT = "scoring ran out of time before its last runs; give a longer deadline, or none"

#: The fields of a `RoundSpec` that release 0.7 did not have. They are no part of the key of a job's stored result.
_LATER_FIELDS = ("is_auto", "slots", "runs_ahead", "affordable", "originals", "version", "fields", "groups")
#: Later fields too, which are part of that key if they are set.
_OPTIONAL_FIELDS = ("has_threshold", "teaching", "sources", "formats")


class Host(NamedTuple):
    """The parts of the coordinating node that a selection uses. variables: the state that holds the weights."""

    mesh: Mesh
    mesh_id: str
    variables: State
    board: RoundProgressBoard
    memory_of: Callable[[RoundSpec], Memory]


class Deadline(NamedTuple):
    """The loop times at which a selection has started, and must end."""

    started: float
    end: float

    def after(self, part: float) -> float:
        """Return the loop time at which this part of the remaining time has passed."""
        now = asyncio.get_running_loop().time()
        return now + part * (self.end - now)


class Choice:
    """Single-use. mesh, distributed: where the program has been found to run. too_slow: the nodes for so many runs."""

    def __init__(
        self,
        host: Host,
        request: SelectionRequest,
        run: OpenRun | None,
        deadline: Deadline,
        progress: SelectionProgress,
        *,
        is_detached: bool,
    ) -> None:
        self.mesh = host.mesh
        self.distributed: Distributed = "auto"
        self.too_slow: Callable[[int], Collection[str]] = lambda _runs: ()
        # In a job, all responses pass the job's host, so no check would show that it lies.
        self.tolerate = request.tolerate if current_run().job is None else 0
        self._host = host
        self._request = request
        self._run = run
        self._deadline = deadline
        self._progress = progress
        self._is_detached = is_detached

    async def make(self, spec: RoundSpec) -> Selection:
        """Return the decision that the run or its job has stored, or else make and store one."""
        store = None if self._run is None else self._run.resumed_from
        if store is not None and (stored := await asyncio.to_thread(store.load_checkpoint, spec.run)) is not None:
            return _restored(stored.state)
        job = current_run().job
        chosen = await (self._select(spec) if job is None else self._select_in_job(spec, job))
        if self._run is not None:
            await asyncio.to_thread(self._run.store.checkpoint, spec.run, 1, to_json(msgspec.to_builtins(chosen)))
        return chosen

    async def _select_in_job(self, spec: RoundSpec, job: EnclosingJob) -> Selection:
        request, code = self._request, spec.code and replace(spec.code, run="", epoch=0, argv=(), hosts=(), release=0)
        same = replace(
            spec, round_id="", coordinator="", run="", account="", user="", session="", code=code, predictors=()
        )
        versions = [] if code else list(versions_of(self.mesh.members(), spec.program))
        fields = {name: value for name, value in asdict(same).items() if name not in _LATER_FIELDS}
        fields = {name: value for name, value in fields.items() if value or name not in _OPTIONAL_FIELDS}
        identity = msgspec.msgpack.encode([fields, versions, request.k, request.weights, request.deadline_s])
        if (stored := await job.exchange(identity)) is not None:
            return _restored(stored)
        chosen = await self._select(spec)
        if chosen.fault_tolerance is not None:  # all responses pass the job's host
            chosen = replace(chosen, fault_tolerance="crash-tolerant", tolerated=0)
        await job.exchange(identity, to_json(msgspec.to_builtins(chosen)))
        return chosen

    async def _select(self, spec: RoundSpec) -> Selection:
        """Return a decision with its warnings, which a run that restores it repeats."""
        with collect_warnings(log.warning) as warnings:
            chosen = await self._decide(spec)
        return replace(chosen, warning="; ".join(warnings), warnings=list(warnings))

    async def _decide(self, spec: RoundSpec) -> Selection:
        of_round: list[str] = []
        host, request, end = self._host, self._request, self._deadline.after(ROUNDS_PART)
        coordinator, chosen = Coordinator(self.mesh, host.mesh_id, spec, self.tolerate, self._progress.report), None
        self.mesh.state.follow()
        try:
            async with asyncio.timeout_at(end):
                await self.mesh.state.barrier("linearizable", OPEN_S)  # the budget decides who may be invited
                agreed = request.weights or await weights.read(host.variables, self.mesh.me.name, OPEN_S)
                proof = await coordinator.decide(Rules(spec.program, request.max_demos, agreed), end)
            chosen = _with_sizes(of_proof(proof), spec, coordinator.sizes(), agreed)
            of_round.append(_failed_size(coordinator.sizes()))
            reason = "the validators had no sequence in common that was good enough"
            if coordinator.is_cut_short:
                of_round.append(CUT_SHORT)
            of_round.append(self._tolerance_warning(len(proof.validators), chosen.tolerated or 0))
            self.too_slow = coordinator.too_slow_for
        except BudgetUsedUp:
            raise
        except MeshError as error:
            if error.reason in (Reason.NO_SIGNAL, Reason.NEEDS_LABELS):
                raise
            reason = hide_in_text(str(error))
        except TimeoutError:
            reason = f"no decision within {end - self._deadline.started:.1f} s: {coordinator.describe_phase()}"
        others = view_without(self.mesh, coordinator.abstained)
        if any(can_run(one, spec.program, spec.tags) for one in others.members()):  # or else the fallback says why
            self.mesh = others
        if chosen is None or not (has_result(chosen) or agreed.min_quality):
            chosen = await self._select_locally(coordinator.spec, reason)
        else:
            warn_of_outcome(*of_round)
        names = {one.node_id: one.name for one in self.mesh.members()}
        involved = {*(chosen.proof.validators if chosen.proof else ()), spec.coordinator}
        hosts = {one: name for one, name in names.items() if one in involved}
        chosen = replace(chosen, hosts=hosts, inputs=list(spec.inputs))
        warn_of_outcome(*(f"{names.get(one, one)} abstained: {why}" for one, why in coordinator.abstained.items()))
        return chosen

    def _tolerance_warning(self, validators: int, liars: int) -> str:
        """Say why the scores were checked against another number of liars than was asked for, if they were."""
        asked = self._request.tolerate
        if current_run().job is not None:
            return "a selection in a job tolerates no liar, since all responses pass the job's host" if asked else ""
        if isinstance(asked, int) and liars < asked:
            return f"tolerating {asked} needs {3 * asked + 1} validators, so these {validators} tolerated {liars}"
        return ""

    async def _select_locally(self, spec: RoundSpec, reason: str) -> Selection:
        """Search without a vote: on this node's workers or, if it cannot run the program, on those that can."""
        progress = RoundProgress(round_id=spec.round_id, program=spec.program, phase="local", reason=reason)
        self._progress.report(progress)
        k, given = self._request.max_demos, self._request.weights or weights.known(self._host.variables)
        if can_run(self.mesh.me, spec.program, spec.tags):
            self.distributed = False
        runner = CandidateRunner(self.mesh, spec, self.distributed)
        runner.evaluations.on_waiting = self._progress.note
        runner.evaluations.remember(self._host.memory_of(spec))
        try:
            await runner.prepare(k)
            if not await finishes(runner.check(), self._deadline.end):
                raise MeshTimeout("no run of the program finished before the deadline; raise it, or give none")
            found = await runner.demos(range(len(runner.data.sources)), self._deadline.after(0.3))
            merged = merge(Candidate(demo, trace, spec.coordinator) for demo, trace in [*runner.markers(), *found])
            progress = replace(progress, candidates=len(merged))
            runner.advanced = lambda fraction: self._progress.report(
                replace(progress, scored=int(fraction * len(merged)))
            )
            search = await asyncio.to_thread(runner.search, merged, given)
            best, *_ = await runner.rank(merged, search, self._deadline.after(0.8))
        except RemoteError as error:
            if self._is_detached:  # it is tried again later, or fails
                if runner.has_outage:
                    raise Unreachable(str(error)) from None
                raise MeshError(str(error)) from None
            raise
        finally:
            runner.queue.close()
            await runner.queue.wait_closed()
        if runner.is_cut_short:
            warn_of_outcome(CUT_SHORT)
        warn_of_outcome(_failed_size(runner.sizes))
        chosen = selection_of(chosen_in(merged, best, given), decided="local", reason=reason)
        return _with_sizes(chosen, spec, runner.sizes, given)


def has_result(chosen: Selection) -> bool:
    """Return whether a selection has demos, or has found that the program does best without any."""
    return bool(chosen.demos) or any(not one.demos for one in chosen.sizes)


def _with_sizes(chosen: Selection, spec: RoundSpec, sizes: list[TriedSize], given: Weights) -> Selection:
    """Add the sizes, unless none has reached `min_quality`: that result must not read as one that needs no demos."""
    found = replace(chosen, sizes=sizes, prompt=chosen.prompt or spec.unmarked_format)
    is_too_poor = not found.demos and given.min_quality and found.score * SCALE < 100 * given.min_quality
    return chosen if is_too_poor else found


def _failed_size(sizes: Sequence[TriedSize]) -> str:
    """Return a warning about the first size that failed, if any. The others probably failed alike."""
    failed = (one for one in sizes if one.error)
    return next((f"with {size_name(one.demos, one.prompt)}, every example failed: {one.error}" for one in failed), "")


def _restored(stored: bytes) -> Selection:
    """Decode a stored decision, and repeat its warnings. Earlier releases stored only `warning`."""
    chosen: Selection = from_json(stored, Selection)
    warn_of_outcome(*(chosen.warnings or [chosen.warning]))
    return chosen
