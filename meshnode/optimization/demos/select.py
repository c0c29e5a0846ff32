"""A node's demo selection service: `node.demos`."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any, TypeAlias, Unpack

import msgspec
from msgspec import UNSET, UnsetType

from consensus.selection.choice import Weights
from meshnode.core.logs import get_logger
from meshnode.core.run_warnings import collect_warnings, listen_for_warnings
from meshnode.core.serialization import unpack
from meshnode.errors import BudgetUsedUp, InvalidInput, MeshError
from meshnode.evaluation.dataset import Examples, with_encoding
from meshnode.evaluation.run_writer import open_run, with_stored_budget
from meshnode.mesh import Caller, Mesh, State
from meshnode.optimization.demos.given_data import GivenData
from meshnode.optimization.demos.journal import SignedMessageLog
from meshnode.optimization.demos.messages import (
    CancelSelection,
    GetRecentRounds,
    Invite,
    Invited,
    SelectDemos,
    SelectionUpdate,
)
from meshnode.optimization.demos.participation import Participation
from meshnode.optimization.demos.progress import RoundProgress, RoundProgressBoard
from meshnode.optimization.demos.request import (
    RemoteSelectOptions,
    SelectOptions,
    describe_program,
    inline_data,
    prepare,
    selection_request,
    with_promoted_base,
)
from meshnode.optimization.demos.result import Selection
from meshnode.optimization.demos.round_spec import DEFAULT_K, RUNS, THRESHOLD, DemoCount, RoundSpec
from meshnode.optimization.demos.selection_run import Host, SelectionRun
from meshnode.optimization.demos.validator import Validator

#: (program, options) -> the context of a run: its view of the mesh, and the options with the node's defaults.
RunScope: TypeAlias = Callable[[str, Mapping[str, Any]], AbstractAsyncContextManager[tuple[Mesh, Mapping[str, Any]]]]

log = get_logger("meshnode.demos")


class Demos:
    """A node's demo selection service. `sign` and `public_key` are the node's; `mesh_id()` is valid after joining.

    Args:
        make: the validator factory.
        weights_in: returns the state backend for shared variables; defaults to the mesh's state.
        scope: without it, selections use the nodes' current apps and are not stored.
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
        scope: RunScope | None = None,
    ) -> None:
        self._mesh = mesh
        self._weights_in = weights_in or (lambda: mesh.state)
        self._sign = sign
        self._public_key = public_key
        self._mesh_id = mesh_id
        self._scope = scope or (lambda _program, options: contextlib.nullcontext((mesh, options)))
        self.make = make or Validator
        self._board = RoundProgressBoard(self._publish)
        self._participation = Participation(mesh, data_dir and data_dir / "demos", self._board, self._validator)
        self._attached: dict[str, asyncio.Timeout] = {}  # by run; expiring one cancels its selection

    def serve(self) -> None:
        """Answer invitations and take part in rounds."""
        self._participation.serve()
        self._mesh.serve(Invite, lambda _message, _caller: Invited(self._public_key))
        self._mesh.serve(SelectDemos, self._on_select)
        self._mesh.serve(CancelSelection, self._on_cancel)
        self._mesh.serve(GetRecentRounds, lambda _message, _caller: self.rounds())

    def resume(self) -> None:
        """Resume rounds interrupted by a restart. Call once the log is reachable."""
        self._participation.resume()

    async def close(self) -> None:
        """Stop participating in all rounds."""
        await self._participation.close()

    def rounds(self) -> list[RoundProgress]:
        """Return this node's recent rounds, most recently updated last."""
        return self._board.rounds()

    async def select(
        self,
        program: str,
        train: Examples,
        *,
        k: DemoCount = DEFAULT_K,
        metric: str = "exact",
        weights: Weights | None = None,
        deadline_s: float | None = None,
        threshold: float | UnsetType | None = UNSET,
        state: Any = None,
        labelled: int = 16,
        runs: int = RUNS,
        on_progress: Callable[[RoundProgress], None] | None = None,
        **options: Unpack[SelectOptions],
    ) -> Selection:
        """Choose k demos for a program from a training set.

        If the mesh cannot decide, this node selects alone, and the result's `decided` is "local". Cancellation stops
        the runs on all nodes.

        Args:
            program: the name of a program that accepts a state.
            train: examples or the path of a data file, as for `evaluate`.
            k: the number of demos. "auto" chooses it too, from 0 to 64, and takes far fewer runs than a fixed one.
            metric: the name of a built-in metric, or of one that the app declares.
            weights: of quality, diversity and cost; None uses the shared variables.
            deadline_s: the time limit; None allows all runs, and waits out outages.
            threshold: the minimum score for a run to become a demo; by default one near the best, and with None any but
                0. Only with a number can a partly right run replace an example's label.
            state: the program's initial state, as for `evaluate`. If it has demos, it counts as the option `base`.
            labelled: the number of labeled examples a DSPy program sees while bootstrapping.
            runs: the maximum number of scoring runs per node; the deadline may allow fewer.
            on_progress: called with each progress update.
            **options: see `SelectOptions`.

        Raises:
            RemoteError: every run of the program failed.
            MeshError: every run scored 0; or as in `evaluate`.
        """
        started = asyncio.get_running_loop().time()
        given: dict[str, Any] = {"k": k, "metric": metric, "weights": weights, "deadline_s": deadline_s}
        given |= {
            "threshold": threshold,
            "state": state,
            "labelled": labelled,
            "runs": runs,
            "on_progress": on_progress,
        }
        with collect_warnings(log.warning):
            return await self._select(program, train, given, options, started)

    async def _select(
        self, program: str, train: Examples, given: Mapping[str, Any], options: Mapping[str, Any], started: float
    ) -> Selection:
        async with self._scope(program, {**options, "metric": given["metric"]}) as (mesh, completed):
            arguments = await with_promoted_base(mesh, program, {**given, **completed})
            request = await with_stored_budget(selection_request(program, arguments))
            train = with_encoding(train, options.get("encoding"))
            data = await GivenData.read(train, request.val, request.test)
            described = await describe_program(mesh, program, request)
            prepared = await prepare(mesh, program, data, request, described)
            host = Host(mesh, self._mesh_id(), self._weights_in(), self._board, self._participation.memory_of)
            async with open_run(request, prepared) as run:
                if run is not None and request.on_run is not None:
                    request.on_run(run.run_id)
                settings = prepared.settings if run is None else run.run.settings
                return await self._execute(
                    SelectionRun(host, program, described, request, settings, run, started), data
                )

    async def _execute(self, selection: SelectionRun, data: GivenData) -> Selection:
        scope = self._attached[selection.id] = asyncio.timeout(None)
        try:
            async with scope:
                return await selection.execute(data)
        except TimeoutError:
            if scope.expired():
                raise MeshError(f"run {selection.id} was cancelled") from None
            raise
        finally:
            self._attached.pop(selection.id, None)

    def _on_cancel(self, message: CancelSelection, _caller: Caller) -> bool:
        if (scope := self._attached.pop(message.run, None)) is not None:
            scope.reschedule(0)
        return scope is not None

    async def _on_select(self, message: SelectDemos, _caller: Caller) -> AsyncGenerator[SelectionUpdate]:
        if unknown := message.options.keys() - RemoteSelectOptions.__annotations__.keys():
            raise InvalidInput(f"a selection on another node has no option {min(unknown)!r}; leave it out")
        options: dict[str, Any] = {**message.options, **inline_data(unpack(message.data) if message.data else {})}
        run_ids: list[str | None] = [None]
        steps: asyncio.Queue[SelectionUpdate] = asyncio.Queue()
        loop = asyncio.get_running_loop()

        def send_warning(text: str) -> None:
            if message.warnings is not None:
                loop.call_soon_threadsafe(steps.put_nowait, SelectionUpdate(warning=text))

        async def choose() -> Selection:
            with listen_for_warnings(send_warning, message.warnings or ()):
                return await self.select(
                    message.program,
                    unpack(message.train),
                    k=message.k,
                    metric=message.metric,
                    weights=message.weights,
                    deadline_s=message.deadline_s,
                    threshold=UNSET if message.threshold == THRESHOLD else message.threshold,
                    state=msgspec.json.decode(message.state) if message.state else None,
                    labelled=message.labelled,
                    runs=message.runs,
                    on_progress=lambda progress: steps.put_nowait(SelectionUpdate(progress, run=run_ids[-1])),
                    on_run=run_ids.append,
                    **options,
                )

        choosing = loop.create_task(choose(), name="demos select")
        choosing.add_done_callback(lambda _: steps.put_nowait(SelectionUpdate()))
        try:
            while (step := await steps.get()).progress is not None or step.warning:
                yield step
            yield SelectionUpdate(chosen=await choosing)
        except BudgetUsedUp as error:
            if error.advised_budget_usd:
                yield SelectionUpdate(run=error.run_id, advised_budget_usd=error.advised_budget_usd)
            raise
        finally:
            choosing.cancel()
            await asyncio.gather(choosing, return_exceptions=True)

    def _validator(self, mesh: Mesh, spec: RoundSpec, signed_log: SignedMessageLog) -> Validator:
        return self.make(mesh, spec, self._sign, signed_log, on_progress=self._board.report)

    def _publish(self, report: RoundProgress) -> None:
        with contextlib.suppress(MeshError):
            self._mesh.publish(report)
