"""The `ProgramAdapter` for `dspy.Module`, installed as soon as both meshnode and DSPy are imported.

The `integrations.dspy` package is slow to import, so it is loaded only when a program or metric needs it.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from meshnode.integrations.dspy_patches import hooks, table
from meshnode.integrations.dspy_provider import register_in_worker, register_placeholder
from meshnode.models.cache import WAIT_VARIABLE
from meshnode.programs.adapters import register_adapter

if TYPE_CHECKING:
    from meshnode.programs.app import App


def install() -> None:
    """Patch DSPy, register the `mesh/NAME` provider with it, and register the DSPy adapter with meshnode."""
    register_placeholder()
    for feature in (table.REQUESTS, table.CACHE_HITS, table.MESH_MODELS, table.METERING, table.EVALUATION_GUARD):
        hooks.install(feature)
    register_adapter(_DspyAdapter())


class _DspyAdapter:
    def accepts(self, program: Any) -> bool:
        import dspy

        return isinstance(program, dspy.Module)

    def adapt(self, program: Any, app: App, name: str) -> Callable[[Mapping[str, Any]], Any]:
        from meshnode.integrations.dspy.worker import adapt

        hooks.install(table.FILE_GUARD)
        return adapt(program, app, name)

    def name_of(self, program: Any) -> str | None:
        from meshnode.integrations.dspy.proxy import program_of

        return program_of(program)

    def state_of(self, program: Any) -> bytes:
        from meshnode.integrations.dspy.compiled_state import state_of

        return state_of(program)

    def wrap_metric(self, app: App, metric: Callable[..., Any]) -> Callable[..., Any]:
        from meshnode.integrations.dspy.default_lm import with_model

        return with_model(app, metric)

    def original_of(self, example: Any, fields: Mapping[str, Any]) -> bytes | None:
        from meshnode.integrations.dspy.originals import original_of

        return original_of(example, fields)

    def restorer(self, metrics: Sequence[Any]) -> Callable[[Any, Any, bytes], Any]:
        from meshnode.integrations.dspy.predictions import restorer

        return restorer(metrics)

    def on_worker_start(self) -> None:
        hooks.install(table.FILE_GUARD)
        if table.DOWNLOAD_LIMIT not in os.environ:
            hooks.install(table.DOWNLOAD_GUARD)
        register_in_worker()
        if WAIT_VARIABLE in os.environ:
            hooks.install(table.WORKER_CACHE)
