"""Records which deployed apps a run starts with, so that a later push does not change its code."""

from __future__ import annotations

from meshnode.core.fan_out import request_all
from meshnode.evaluation.scheduler.eligible_nodes import still_offers
from meshnode.mesh import Mesh
from meshnode.programs.tasks.run_code import OWN_FILES, RunCode
from meshnode.workers.deploy.receiver import GetDeployStatus

STATUS_TIMEOUT_S = 2.0


async def deployed_code(mesh: Mesh, program: str) -> RunCode | None:
    """Return the code that the members run now, or None if no push can change it."""
    members = mesh.members()
    offering = [one for one in members if still_offers(one, program, {})]
    if not offering or not any(one.accepts_apps for one in members):
        return None
    hosts = [one.node_id for one in offering if one.accepts_apps]
    statuses = (await request_all(mesh, hosts, GetDeployStatus(), timeout_s=STATUS_TIMEOUT_S)).replies
    files = {OWN_FILES if one.current is None else one.current.digest for one in statuses.values()}
    if hosts and not files:
        return None
    return RunCode(
        deployed=tuple(sorted(files or {OWN_FILES})),
        versions=tuple(sorted({one.app for one in offering})),
        hosts=tuple(hosts),
    )
