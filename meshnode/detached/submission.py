"""Validates a detached run, uploads its inputs to two stores, and commits its record."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from copy import copy as shallow_copy
from functools import partial
from typing import Any

import structlog
from msgspec import to_builtins
from msgspec.structs import replace

from consensus.machines.runs import ControlRun, Copy, CreateRun, CreateSweepMember, RunSpec, sweep_of
from meshnode.core.fan_out import alive_peers, request_all
from meshnode.core.serialization import pack, unpack
from meshnode.core.text.json_text import to_json
from meshnode.core.text.suggestions import did_you_mean
from meshnode.detached import inputs
from meshnode.detached.execution import Engine
from meshnode.detached.messages import AbortUpload, PollSubmitter, ShareRows, WriteCopy
from meshnode.detached.notifications import webhook_part
from meshnode.detached.placement import FORMAT, Placement
from meshnode.detached.reused_rows import Destination, RowSource, reuse_rows
from meshnode.detached.shipment import SHIPS_CODE, Shipment
from meshnode.detached.status import POLL_S
from meshnode.detached.transfer import write_copy
from meshnode.errors import InvalidInput, MeshError, OutcomeUnknown, StorageError, UnknownMethod, Unreachable
from meshnode.evaluation.coordinator import Settings
from meshnode.evaluation.dataset import Examples, read_all
from meshnode.evaluation.metrics.results import Metrics, as_list
from meshnode.evaluation.options import DetachedEvaluateOptions, DetachedOptions, validated
from meshnode.evaluation.pinning import PINNED, Pins
from meshnode.evaluation.request import PreparedRun, evaluation_request
from meshnode.evaluation.request import prepare as prepare_evaluation
from meshnode.evaluation.run_writer import user_at_host
from meshnode.evaluation.scheduler.code_view import view_for
from meshnode.evaluation.scheduler.eligible_nodes import no_eligible_node_error, still_offers
from meshnode.mesh import Mesh
from meshnode.optimization.base_state import default_base
from meshnode.optimization.demos.coordinator import outdated
from meshnode.optimization.demos.request import KIND as SELECTION
from meshnode.optimization.demos.request import DetachedSelectOptions, selection_request
from meshnode.optimization.demos.request import prepare as prepare_selection
from meshnode.optimization.options import DetachedOptimizeOptions
from meshnode.optimization.request import MAX_TRIALS, optimization_request
from meshnode.optimization.request import prepare as prepare_optimization
from meshnode.optimization.search_space import SEARCH_VERSION
from meshnode.optimization.state_precheck import BuildOnly
from meshnode.programs.tasks.run_code import CODE
from meshnode.storage.copies import Delta, Part, fence_of
from meshnode.storage.growth_limit import FULL
from meshnode.storage.runs import MESH, NAME, Checkpoint, Run, new_run, storable
from meshnode.workers.deploy.pinning import deployed_code

log = structlog.get_logger("meshnode.detached")

BUILD_S = 20.0  # a program that takes longer to get a worker is accepted unchecked
ABORT_S = 10.0
NEWER_OPTIONS = frozenset({"race", "test", "test_share", "models", "target", "reflection_model"})  # see `Member.races`


class Submitter:
    """Submits runs from any member. A rejected submission leaves nothing behind.

    A run's stored options are only those that were given, under names that earlier releases know, because any node
    with a copy may take the run over.
    """

    def __init__(self, mesh: Mesh, engine: Engine, placement: Placement) -> None:
        self._mesh = mesh
        self._shipment: Shipment | None = None
        self._engine = engine
        self._placement = placement
        self._in_flight: set[str] = set()
        mesh.serve(PollSubmitter, lambda message, _caller: message.run_id in self._in_flight)

    def shipping(self, shipment: Shipment, program: str) -> Submitter:
        """Return a submitter of runs that bring this project."""
        submitter = shallow_copy(self)  # shares the submissions in flight
        submitter._mesh, submitter._shipment = view_for(self._mesh, shipment.code, [program]), shipment
        submitter._placement = self._placement.for_code({})
        return submitter

    @contextmanager
    def in_flight(self, run_id: str) -> Iterator[None]:
        """Mark a run or a sweep as being submitted by this node, so that no node takes it for interrupted."""
        self._in_flight.add(run_id)
        try:
            yield
        finally:
            self._in_flight.discard(run_id)

    async def is_in_flight(self, run_id: str) -> bool:
        """Return whether any member that responds is submitting this run or sweep."""
        polled = await request_all(self._mesh, alive_peers(self._mesh), PollSubmitter(run_id), timeout_s=POLL_S)
        return any(polled.replies.values())

    async def discard(self, run_id: str) -> None:
        """Delete the copies of a run that has no record and is not in flight, on the nodes that respond."""
        nodes = (one.node_id for one in self._placement.candidates())
        await request_all(self._mesh, nodes, AbortUpload(run_id), timeout_s=ABORT_S)

    async def evaluate(self, program: str, examples: Examples, given: Mapping[str, Any]) -> str:
        """Submit an evaluation. Returns its id once its inputs and record are durable."""
        options, settings = _split_options(DetachedEvaluateOptions, given, budget_means="budget_usd")
        request = evaluation_request(program, options)
        if request.state is not None:
            options["state"] = request.state
        stored = _encode(options)
        await self._check_program(program, request.metric, request.state, request.tags)
        prepared = await prepare_evaluation(self._mesh, program, request, Pins(self._mesh, self._engine.variables))
        return await self._submit(prepared, settings, request.budget_usd, stored, examples)

    async def optimize(self, program: str, examples: Examples, given: Mapping[str, Any]) -> str:
        """Submit an optimization, as `evaluate` does."""
        options, settings = _split_options(DetachedOptimizeOptions, given, budget_means="max_trials")
        request = optimization_request(program, options)
        if not request.retrieve:
            options.pop("retrieve", None)  # earlier releases reject it
        version = self._search_version(options)
        # The base is stored, because the promotion may be rolled back before a failover.
        base = await default_base(self._mesh, program, None, None) if request.base is None else request.base
        options |= {"base": base, "instructions": list(request.instructions), "variables": request.variables}
        if "models" in options:
            options["models"] = list(request.models)
        for name, data in (("train", request.train), ("test", request.test)):
            if data is not None:
                options[name] = [dict(example) for example in await read_all(data)]
        stored = _encode(options)
        await self._check_program(program, request.metric, to_json(base) if base else None, request.tags)
        # The request and the examples are validated and hashed in the form that the owner will read.
        as_stored = replace(
            optimization_request(program, inputs.decode_options(stored)),
            name=request.name,
            budget_usd=request.budget_usd,
        )
        examples = [unpack(pack(dict(example))) for example in await read_all(examples)]
        pins = Pins(self._mesh, self._engine.variables)
        search = await prepare_optimization(self._mesh, program, examples, as_stored, pins, version, check_s=BUILD_S)
        return await self._submit(search.run, settings, request.budget_usd, stored, examples)

    async def select_demos(self, program: str, train: Examples, given: Mapping[str, Any]) -> str:
        """Submit a demo selection, as `evaluate` does."""
        if older := outdated(self._mesh.members()):
            raise InvalidInput(f"{older[0].name} could not take a detached selection over; upgrade it, or run attached")
        options, settings = _split_options(DetachedSelectOptions, given, budget_means="budget_usd")
        del options["pin_variables"]
        options |= {"threshold": given["threshold"]} if "threshold" in given else {}  # None is not its default
        request = selection_request(program, options)
        stored = _encode(options | {"state": request.state, "weights": to_builtins(request.weights)})
        await self._check_program(program, request.metric, request.state or b'{"demos":[]}', request.tags)
        examples = [unpack(pack(dict(example))) for example in await read_all(train)]
        prepared = await prepare_selection(self._mesh, program, examples, request)
        settings[PINNED] = await Pins(self._mesh, self._engine.variables).variables()
        return await self._submit(prepared, settings, request.budget_usd, stored, examples)

    def _search_version(self, options: Mapping[str, Any]) -> int:
        """Return the newest `Space.version` that every node can take over. Raises InvalidInput."""
        if not (older := sorted(member.name for member in self._placement.candidates() if not member.races)):
            return SEARCH_VERSION
        if newer := sorted(options.keys() & NEWER_OPTIONS):
            raise InvalidInput(
                f"{older[0]} could take this run over, but its release has no option {newer[0]!r}; upgrade it, or run "
                "the optimization attached"
            )
        log.warning(f"this run will neither race nor keep a test split, because {older[0]} runs an earlier release")
        return 1

    async def commit(
        self,
        run: Run,
        spec: RunSpec,
        budget_usd: float | None,
        deltas: AsyncIterator[Delta],
        *,
        total: Callable[[], int] | None = None,
        webhook: Part | None = None,
        placement: Placement | None = None,
        reused: RowSource | None = None,
    ) -> None:
        """Choose a run's copies, upload its data to them and commit its record. A failure removes the uploads.

        The stored run is marked as detached, and gets the name and submitter of `spec`.
        webhook: the result of `webhook_part`, if the run posts notifications.
        total: called after the upload, for a run whose `spec.total` is unknown until then.
        placement: for a run that only some hosts can execute. reused: a run whose rows this one starts with.

        Raises InvalidInput, StorageError, Unreachable, NoLeader, OutcomeUnknown, and what `deltas` raises.
        """
        await self._check_format()
        marks = {"detached": True, MESH: self._engine.mesh_id, "by": spec.by} | ({NAME: spec.name} if spec.name else {})
        run = replace(run, settings=run.settings | storable(marks))
        earlier = None if reused is None else self._mesh.state.machine.runs.get(reused.run_id)
        holders = () if earlier is None else earlier.copies
        copies = list(await self._choose_copies((placement or self._placement).preferring(holders)))
        is_proposed = False
        try:
            with self.in_flight(run.run_id):
                await self._upload(run.run_id, copies, replace(await anext(deltas, Delta()), run=run, creates=True))
                async for delta in deltas:
                    await self._upload(run.run_id, copies, delta)
                if webhook is not None:
                    await self._upload(run.run_id, copies, Delta(parts=[webhook]))
                if reused is not None:
                    destinations = [self._destination(run.run_id, one, reused, holders) for one in copies]
                    await reuse_rows(run, reused, destinations)
                spec = spec if total is None else replace(spec, total=total())
                is_proposed = True
                create = CreateSweepMember if sweep_of(run.run_id) else CreateRun
                await self._mesh.state.propose(create(run.run_id, spec, tuple(copies), budget_usd))
        except BaseException as error:
            if is_proposed and isinstance(error, OutcomeUnknown):
                raise OutcomeUnknown(f"{error}; check with `meshnode runs status {run.run_id}`") from None
            if not (is_proposed and isinstance(error, asyncio.CancelledError)):
                await request_all(self._mesh, (one.node for one in copies), AbortUpload(run.run_id), timeout_s=ABORT_S)
            raise

    def _destination(self, run_id: str, copy: Copy, reused: RowSource, holders: tuple[Copy, ...]) -> Destination:
        def share(limit: int) -> Awaitable[int]:
            return self._mesh.request(copy.node, ShareRows(run_id, reused.run_id, limit))

        is_complete = any(copy.store == one.store for one in holders)  # a copy that is not listed may be outdated
        return Destination(partial(self._upload, run_id, [copy]), share if is_complete else None)

    async def _submit(
        self,
        prepared: PreparedRun,
        more: Mapping[str, Any],
        budget_usd: float | None,
        options: Part,
        examples: Examples,
    ) -> str:
        more = dict(more)
        webhook = webhook_part(more.pop("notify")) if "notify" in more else None
        shipment = self._shipment
        if code := shipment.code if shipment else await deployed_code(self._mesh, prepared.program):
            more[CODE] = to_builtins(code)
        if shipment is not None:
            options = inputs.encode_options(inputs.decode_options(options) | {SHIPS_CODE: True})
        run = new_run(prepared.program, prepared.kind, {**prepared.settings, "by": user_at_host(), **more}, "")
        settings, count = run.settings, 0

        async def deltas() -> AsyncIterator[Delta]:
            nonlocal count
            yield Delta(parts=[options], checkpoints=[] if prepared.state is None else [Checkpoint(0, prepared.state)])
            async for part, so_far in inputs.encode_examples(examples, settings.get("limit")):
                count = so_far
                yield Delta(parts=[part])
            if shipment is not None:
                async for part in shipment.parts():
                    yield Delta(parts=[part])

        name, created_ms = settings.get(NAME, ""), int(run.created * 1000)
        spec = RunSpec(run.kind, prepared.program, settings["metric"], 0, name, created_ms, settings["by"])
        steps = 100 if run.kind == SELECTION else settings.get(MAX_TRIALS)
        await self.commit(run, spec, budget_usd, deltas(), total=lambda: steps or count, webhook=webhook)
        return run.run_id

    async def _check_format(self) -> None:
        state = self._mesh.state
        await state.barrier("linearizable")
        members = self._mesh.members()
        old = [one.name for one in members if one.role == "node" and one.state != "left" and one.format < FORMAT]
        if old and state.machine.format < FORMAT:
            with suppress(InvalidInput):  # any run command makes the leader raise the format, if the voters allow it
                await state.propose(ControlRun("", "cancel"))
            await state.barrier("linearizable")
            if state.machine.format < FORMAT:
                raise InvalidInput(f"detached runs need a newer meshnode on all voters; upgrade {', '.join(old)}")

    async def _check_program(self, program: str, metric: Metrics, state: bytes | None, tags: Mapping[str, str]) -> None:
        """Have a node build the program and look up the metric, without running either."""
        if not self._placement.candidates():
            raise Unreachable("a detached run needs a node that outlives this process; run `meshnode up` on a host")
        members = self._mesh.members()
        offered = sorted({name for one in members for name in one.programs if still_offers(one, name, {})})
        if program not in offered:
            hint = did_you_mean(program, offered, end=" ")
            raise UnknownMethod(f"no node has the program {program!r}; {hint}they have: {', '.join(offered) or 'none'}")
        if not any(still_offers(one, program, tags) for one in members):
            raise no_eligible_node_error(members, program, tags)
        settings = Settings(
            metric=metric,
            state=state,
            tags=tags,
            distributed="auto" if still_offers(self._mesh.me, program, tags) else True,
        )
        with suppress(TimeoutError):
            async with asyncio.timeout(BUILD_S):
                await BuildOnly(self._mesh, program, [{}], settings).run()

    async def _choose_copies(self, placement: Placement) -> tuple[Copy, ...]:
        failure: MeshError = Unreachable("no node can store the run; run `meshnode up` on a host")
        for member in placement.candidates():
            try:
                info = await placement.store_of(member, 0.0)
            except MeshError as error:
                failure = error
                continue
            if not info.accepts:
                why = "it is leaving the mesh; use another host" if info.is_leaving else FULL
                failure = StorageError(f"{member.name} cannot store the run: {why}")
                continue
            first = Copy(info.id, member.node_id)
            second = None if info.is_server else await placement.second(first)
            return (first,) if second is None else (first, second)
        raise failure

    async def _upload(self, run_id: str, copies: list[Copy], delta: Delta) -> None:
        """Write to each copy. One that fails is removed from the list, and the run's owner later replaces it."""
        for copy in tuple(copies):
            try:
                await write_copy(self._mesh, copy.node, WriteCopy(run_id, copy.store, fence_of(0), delta))
            except MeshError as error:
                self._placement.avoid(copy.node)
                if len(copies) > 1:
                    copies.remove(copy)
                    await request_all(self._mesh, [copy.node], AbortUpload(run_id), timeout_s=ABORT_S)
                    continue
                name = next((one.name for one in self._mesh.members() if one.node_id == copy.node), copy.node)
                raise StorageError(f"{name} cannot store the run ({error}); fix that and submit again") from None


def _split_options(
    declared: type, given: Mapping[str, Any], *, budget_means: str
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the options for the engine, and the `DetachedOptions`, which become settings. Raises InvalidInput."""
    given = {name: value for name, value in given.items() if value is not None}
    options = {"metric": "exact"} | validated("a detached run", declared, given, budget_means=budget_means)
    if any(callable(metric) for metric in as_list(options["metric"])):
        raise InvalidInput("this metric exists only in this process; declare it with @app.metric and give its name")
    if given.get("distributed") is False:
        raise InvalidInput("a detached run can move between nodes, so distributed cannot be false; leave it out")
    settings = {name: value for name in DetachedOptions.__annotations__ if (value := options.pop(name, None))}
    return options | {"pin_variables": True}, settings


def _encode(options: Mapping[str, Any]) -> Part:
    """Serialize the options that are not part of the run's record."""
    return inputs.encode_options(
        {
            MAX_TRIALS if name == "max_trials" else name: value
            for name, value in options.items()
            if name not in ("name", "total", "budget_usd")
        }
    )
