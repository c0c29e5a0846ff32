"""Records which deployed apps a run starts with, so that a later push does not change its code."""

from __future__ import annotations

import asyncio

from meshnode.errors import MeshError
from meshnode.evaluation.scheduler.eligible_nodes import still_offers
from meshnode.mesh import Member, Mesh
from meshnode.programs.tasks.run_code import OWN_FILES, RunCode
from meshnode.workers.deploy.receiver import GetDeployStatus

STATUS_TIMEOUT_S = 2.0


async def deployed_code(mesh: Mesh, program: str) -> RunCode | None:
    """Return the code that the members run now, or None if no push can change it."""
    members = mesh.members()
    offering = [one for one in members if still_offers(one, program, {})]
    if not offering or not any(one.accepts_apps for one in members):
        return None

    async def files_of(member: Member) -> str | None:
        try:
            current = (await mesh.request(member.node_id, GetDeployStatus(), timeout_s=STATUS_TIMEOUT_S)).current
        except MeshError:
            return None
        return OWN_FILES if current is None else current.digest

    hosts = [one for one in offering if one.accepts_apps]
    files = await asyncio.gather(*map(files_of, hosts))
    if hosts and not any(files):
        return None
    return RunCode(
        deployed=tuple(sorted({*filter(None, files)} or {OWN_FILES})),
        versions=tuple(sorted({one.app for one in offering})),
        hosts=tuple(one.node_id for one in hosts),
    )
