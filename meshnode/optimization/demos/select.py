"""A node's demo selection service: `node.demos`."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any, TypeAlias, Unpack

from meshnode.core.logs import get_logger
from meshnode.core.run_warnings import collect_warnings
from meshnode.errors import MeshError
from meshnode.evaluation.dataset import Examples, with_encoding
from meshnode.evaluation.run_writer import open_run, with_stored_budget
from meshnode.evaluation.scheduler.code_view import view_with_formats
from meshnode.mesh import Caller, Mesh, State
from meshnode.optimization.demos.choose import Host
from meshnode.optimization.demos.journal import SignedMessageLog
from meshnode.optimization.demos.messages import (
    CancelSelection,
    GetRecentRounds,
    Invite,
    Invited,
)
from meshnode.optimization.demos.participation import Participation
from meshnode.optimization.demos.progress import RoundProgress, RoundProgressBoard
from meshnode.optimization.demos.request import SelectOptions, prepare, selection_request, with_promoted_base
from meshnode.optimization.demos.result import Selection
from meshnode.optimization.demos.round_spec import RoundSpec
from meshnode.optimization.demos.selection_run import SelectionRun
from meshnode.optimization.demos.validator import Validator
from meshnode.programs.prompt_format import names_format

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

    async def select(self, program: str, train: Examples, **options: Unpack[SelectOptions]) -> Selection:
        """Choose k demos for a program from a training set.

        If the mesh cannot decide, this node selects alone, and the result's `decided` is "local". Cancellation stops
        the runs on all nodes.

        Args:
            program: the name of a program that accepts a state.
            train: examples or the path of a data file, as for `evaluate`.
            **options: such as `k` and `metric`; see `SelectOptions`.

        Raises:
            RemoteError: every run of the program failed.
            MeshError: every run scored 0; or as in `evaluate`.
        """
        started = asyncio.get_running_loop().time()
        with collect_warnings(log.warning):
            return await self._select(program, train, options, started)

    async def _select(self, program: str, train: Examples, options: Mapping[str, Any], started: float) -> Selection:
        async with self._scope(program, options) as (mesh, completed):
            arguments = await with_promoted_base(mesh, program, completed)
            request = await with_stored_budget(selection_request(program, arguments))
            if request.prompt is not None or names_format(request.state):
                mesh = view_with_formats(mesh, program)
            train = with_encoding(train, options.get("encoding"))
            prepared = await prepare(mesh, program, train, request)
            host = Host(mesh, self._mesh_id(), self._weights_in(), self._board, self._participation.memory_of)
            async with open_run(request, prepared.run) as run:
                if run is not None and request.on_run is not None:
                    request.on_run(run.run_id)
                return await self._execute(SelectionRun(host, program, prepared, request, run, started))

    async def _execute(self, selection: SelectionRun) -> Selection:
        scope = self._attached[selection.id] = asyncio.timeout(None)
        try:
            async with scope:
                return await selection.execute()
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

    def _validator(self, mesh: Mesh, spec: RoundSpec, signed_log: SignedMessageLog) -> Validator:
        return self.make(mesh, spec, self._sign, signed_log, on_progress=self._board.report)

    def _publish(self, report: RoundProgress) -> None:
        with contextlib.suppress(MeshError):
            self._mesh.publish(report)
