"""Completes the options of an evaluation or optimization with a node's defaults."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from meshnode.core.config.node import Config
from meshnode.mesh import Mesh
from meshnode.programs.app import App
from meshnode.server.mesh_runs import MeshRuns
from meshnode.storage import default_url
from meshnode.storage.runs import is_generated_id


def task_timeout(mesh: Mesh, app: App | None, config: Config, program: str) -> float:
    """Return the default task timeout: the program's own, or else the configured one."""
    if (release := mesh.state.machine.releases.of_program(program)) is not None:
        return release.timeouts_s.get(program, config.task_timeout_s)
    declared = app.time_limits.get(program) if app is not None else None
    return (declared.timeout_s if declared is not None else None) or config.task_timeout_s


async def with_defaults(runs: MeshRuns, task_timeout_s: float, given: Mapping[str, Any]) -> dict[str, Any]:
    """Add the defaults to a run's options, and resolve the name of a run to resume as the mesh does."""
    options: dict[str, Any] = {"keep": True, "task_timeout_s": task_timeout_s, **given}
    if isinstance(run := options.get("run"), str) and not is_generated_id(run) and _is_default(options.get("runs")):
        options["run"] = await runs.find_here(run)
    return options


def _is_default(runs: object) -> bool:
    return runs is None or (isinstance(runs, str) and runs == default_url())
