"""Validates a detached run, uploads its inputs to two stores, and commits its record."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from consensus.machines.runs import ControlRun, Copy, CreateRun, RunSpec
from meshnode.core.serialization import pack, unpack
from meshnode.core.text.json_text import to_json
from meshnode.core.text.suggestions import did_you_mean
from meshnode.detached import inputs
from meshnode.detached.execution import Engine
from meshnode.detached.messages import AbortUpload, WriteCopy
from meshnode.detached.placement import FORMAT, Placement
from meshnode.errors import InvalidInput, MeshError, OutcomeUnknown, StorageError, UnknownMethod, Unreachable
from meshnode.evaluation.budget import budget_limit
from meshnode.evaluation.coordinator import Settings
from meshnode.evaluation.dataset import Examples, read_all
from meshnode.evaluation.journal import KIND as EVALUATION
from meshnode.evaluation.journal import user_at_host
from meshnode.evaluation.metric_results import as_list
from meshnode.evaluation.options import (
    EVALUATE,
    OPTIMIZE,
    check_metrics,
    check_options,
    check_program_and_metric,
    is_run_name,
)
from meshnode.evaluation.scheduler.eligible_nodes import no_eligible_node_error, still_offers
from meshnode.evaluation.state_loading import state_as_json, state_as_object
from meshnode.evaluation.store.copies import Delta, fence_of
from meshnode.evaluation.store.runs import Checkpoint, Run, new_run
from meshnode.mesh import Mesh
from meshnode.optimisation.base_state import default_base
from meshnode.optimisation.state_precheck import BuildOnly

BUILD_S = 20.0  # a program that takes longer to get a worker is accepted unchecked
ABORT_S = 10.0
_ATTACHED_ONLY = (
    "run",
    "runs",
    "keep",
    "keep_results",
    "on_row",
    "on_progress",
    "on_run",
    "local",
    "retry_failed",
    "pins",
)


class _Validated(InvalidInput):
    """Ends a dry run at the point where the engine would create the run."""

    def __init__(self, run: Run, checkpoints: list[Checkpoint]) -> None:
        super().__init__("dry run")
        self.run, self.checkpoints = run, checkpoints


class _DryRunStore:
    def create_run(self, program: str, *, kind: str = EVALUATION, settings: Mapping[str, Any], run_id: str = "") -> Run:
        self._run = new_run(program, kind, settings, run_id)
        if kind != EVALUATION or settings["state"] is None:
            raise _Validated(self._run, [])
        return self._run

    def checkpoint(self, _run_id: str, step: int, state: bytes) -> None:
        raise _Validated(self._run, [Checkpoint(step, state)])


class Submitter:
    """Submits runs from any member. A rejected submission leaves nothing behind."""

    def __init__(self, mesh: Mesh, engine: Engine, placement: Placement) -> None:
        self._mesh = mesh
        self._engine = engine
        self._placement = placement

    async def submit(
        self, kind: str, program: str, examples: Examples, options: dict[str, Any], *, name: str | None, by: str | None
    ) -> str:
        """Return the run's id once its inputs and record are durable."""
        if name is not None and not is_run_name(name):
            raise InvalidInput(f"{name!r} cannot name a run; use 1 to 64 letters, digits, '.', '_' or '-', not 'last'")
        options = await _portable(kind, program, options)
        budget = options.pop("budget" if kind == EVALUATION else "budget_usd", None)
        if kind != EVALUATION and "base" not in options:  # the promotion may be rolled back before a failover
            options["base"] = await default_base(self._mesh, program, None, None)
        if budget is not None:
            budget_limit("", budget := float(budget))
        stored = inputs.encode_options(options)
        await self._check_format()
        await self._check_program(program, options)
        if kind != EVALUATION:  # validated and hashed in the form that the owner will read
            examples = [unpack(pack(dict(example))) for example in await read_all(examples)]
        run, states = await self._dry_run(kind, program, examples, inputs.decode_options(stored))
        run.settings.update(detached=True, mesh=self._engine.mesh_id, by=by or user_at_host())
        if name is not None:
            run.settings["name"] = name
        copies = await self._choose_copies()
        is_proposed = False
        try:
            await self._upload(run.run_id, copies, Delta(run, creates=True, parts=[stored], checkpoints=states))
            total = 0
            async for part, count in inputs.encode_examples(examples, options.get("limit")):
                await self._upload(run.run_id, copies, Delta(parts=[part]))
                total = count
            total = total if kind == EVALUATION else run.settings["budget"]
            created_ms = int(run.created * 1000)
            spec = RunSpec(kind, program, run.settings["metric"], total, name or "", created_ms, run.settings["by"])
            is_proposed = True
            await self._mesh.state.propose(CreateRun(run.run_id, spec, copies, budget))
        except BaseException as error:
            if is_proposed and isinstance(error, OutcomeUnknown):
                raise OutcomeUnknown(f"{error}; check with `meshnode runs status {run.run_id}`") from None
            if not (is_proposed and isinstance(error, asyncio.CancelledError)):
                aborts = (self._mesh.request(one.node, AbortUpload(run.run_id), timeout_s=ABORT_S) for one in copies)
                await asyncio.gather(*aborts, return_exceptions=True)
            raise
        return run.run_id

    async def _check_format(self) -> None:
        state = self._mesh.state
        await state.barrier("linearizable")
        members = self._mesh.members()
        old = [one.name for one in members if one.role == "node" and one.state != "left" and one.format < FORMAT]
        if old and state.machine.format < FORMAT:
            with suppress(InvalidInput):  # any command makes the leader raise the format, if the voters allow it
                await state.propose(ControlRun("", "cancel"))
            await state.barrier("linearizable")
            if state.machine.format < FORMAT:
                raise InvalidInput(f"detached runs need a newer meshnode on all voters; upgrade {', '.join(old)}")

    async def _check_program(self, program: str, options: Mapping[str, Any]) -> None:
        """Have a node build the program and look up the metric, without running either."""
        if not self._placement.candidates():
            raise Unreachable("a detached run needs a node that outlives this process; run `meshnode start`")
        members, tags = self._mesh.members(), options.get("tags") or {}
        offered = sorted({name for one in members for name in one.programs if still_offers(one, name, {})})
        if program not in offered:
            hint = did_you_mean(program, offered, end=" ")
            raise UnknownMethod(f"no node has the program {program!r}; {hint}they have: {', '.join(offered) or 'none'}")
        if not any(still_offers(one, program, tags) for one in members):
            raise no_eligible_node_error(members, program, tags)
        settings = Settings(
            metric=options["metric"],
            state=to_json(options["base"]) if options.get("base") else options.get("state"),
            tags=tags,
            distributed="auto" if still_offers(self._mesh.me, program, tags) else True,
        )
        with suppress(TimeoutError):
            async with asyncio.timeout(BUILD_S):
                await BuildOnly(self._mesh, program, [{}], settings).run()

    async def _dry_run(
        self, kind: str, program: str, examples: Examples, options: dict[str, Any]
    ) -> tuple[Run, list[Checkpoint]]:
        """Apply the engine's own validation, and return the run and state that it would have stored."""
        start = self._engine.evaluate if kind == EVALUATION else self._engine.optimize
        try:
            await start(program, [{}] if kind == EVALUATION else examples, runs=_DryRunStore(), **options)
        except _Validated as validated:
            return validated.run, validated.checkpoints
        raise AssertionError("the engine must create its run before it starts")

    async def _choose_copies(self) -> tuple[Copy, ...]:
        failure: MeshError = Unreachable("no node can store the run; run `meshnode start`")
        for member in self._placement.candidates():
            try:
                info = await self._placement.store_of(member)
            except MeshError as error:
                failure = error
                continue
            first = Copy(info.id, member.node_id)
            second = None if info.is_server else await self._placement.second(first)
            return (first,) if second is None else (first, second)
        raise failure

    async def _upload(self, run_id: str, copies: tuple[Copy, ...], delta: Delta) -> None:
        for copy in copies:
            try:
                await self._mesh.request(copy.node, WriteCopy(run_id, copy.store, fence_of(0), delta))
            except MeshError as error:
                self._placement.avoid(copy.node)
                name = next((one.name for one in self._mesh.members() if one.node_id == copy.node), copy.node)
                raise StorageError(f"{name} cannot store the run ({error}); fix that and submit again") from None


async def _portable(kind: str, program: str, given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options in a form that does not depend on this process. Raises InvalidInput."""
    options = {"metric": "exact", **{name: value for name, value in given.items() if value is not None}}
    (check_metrics if kind == EVALUATION else check_program_and_metric)(program, options["metric"])
    if not all(isinstance(metric, str) for metric in as_list(options["metric"])):
        raise InvalidInput("this metric exists only in this process; declare it with @app.metric and give its name")
    for name in options:
        if name in _ATTACHED_ONLY or (kind == EVALUATION and name not in (*EVALUATE, "metric", "state")):
            raise InvalidInput(f"a detached run has no option {name!r}; leave it out")
    check_options(EVALUATE if kind == EVALUATION else OPTIMIZE, options)
    if options.get("distributed") is False:
        raise InvalidInput("a detached run can move between nodes, so distributed cannot be false; leave it out")
    options.pop("total", None)
    options["pin_variables"] = True
    if "state" in options:
        options["state"] = state_as_json(options["state"])
    if "base" in options:
        options["base"] = state_as_object(options["base"])
    if "train" in options:
        options["train"] = [dict(example) for example in await read_all(options["train"])]
    if not isinstance(options.get("instructions", ""), str):
        options["instructions"] = list(options["instructions"])
    return options
