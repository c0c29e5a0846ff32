"""Finds out, before a run starts, which of a program's model requests its budget cannot limit."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

import structlog

from meshnode.core.serialization import pack, unpack
from meshnode.errors import MeshError
from meshnode.evaluation.scheduler.eligible_nodes import can_run
from meshnode.evaluation.scheduler.messages import RunTask
from meshnode.mesh import Mesh
from meshnode.programs.tasks.observation import TaskOptions

log = structlog.get_logger("meshnode.evaluation")

TIMEOUT_S = 30.0  # includes building the program, which the run then reuses


async def budget_gaps(mesh: Mesh, program: str, tags: Mapping[str, str]) -> list[str]:
    """Return a warning for each gap that a node of each release and app version finds. Never raises MeshError."""
    members = mesh.members()
    nodes = {(one.release, one.app): one.node_id for one in members if can_run(one, program, tags)}
    asked = list(nodes.values()) or ([mesh.me.node_id] if len(members) == 1 else [])
    found = await asyncio.gather(*(_gaps_at(mesh, node_id, program) for node_id in asked))
    return [f"the budget cannot cover {gap}" for gap in dict.fromkeys(gap for gaps in found for gap in gaps)]


async def warn_of_budget_gaps(mesh: Mesh, program: str, tags: Mapping[str, str]) -> None:
    """Log the result of `budget_gaps`."""
    for warning in await budget_gaps(mesh, program, tags):
        log.warning(warning)


async def _gaps_at(mesh: Mesh, node_id: str, program: str) -> list[str]:
    if not any(one.node_id == node_id and one.accepts_apps is not None for one in mesh.members()):
        # Such a release would ignore the option, and run the program.
        return ["an ordinary dspy.LM on a node of an earlier release; see `meshnode members --releases`"]
    try:
        task = RunTask(program, pack({}), timeout_s=TIMEOUT_S, options=TaskOptions(finds_budget_gaps=True))
        reply = await mesh.request(node_id, task, timeout_s=TIMEOUT_S)
        return [] if reply.error is not None else [str(gap) for gap in unpack(reply.prediction)["gaps"]]
    except (MeshError, TimeoutError) as error:  # the run itself reports a program that cannot start
        log.info("could not check which models the budget covers", program=program, error=str(error))
        return []
