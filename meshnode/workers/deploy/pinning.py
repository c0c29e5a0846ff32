"""Chooses the code that a run starts with, so that a later push does not change it."""

from __future__ import annotations

from meshnode.core.fan_out import request_all
from meshnode.evaluation.promoted_state import await_acknowledged
from meshnode.evaluation.scheduler.code_view import released_code
from meshnode.evaluation.scheduler.eligible_nodes import still_offers
from meshnode.mesh import Mesh
from meshnode.programs.tasks.run_code import OWN_FILES, RunCode
from meshnode.workers.deploy.messages import ListHosted

STATUS_TIMEOUT_S = 2.0


async def deployed_code(mesh: Mesh, program: str) -> RunCode | None:
    """Return the program's release, or else the code that the members run. None if no push can change it."""
    if not any(one.accepts_apps for one in mesh.members()):
        return None
    await await_acknowledged(mesh)
    await mesh.state.freshness.wait()
    if (code := released_code(mesh, program)) is not None:
        return code
    offering = [one for one in mesh.members() if still_offers(one, program, {})]
    hosts = [one.node_id for one in offering if one.accepts_apps]
    replies = (await request_all(mesh, hosts, ListHosted(), timeout_s=STATUS_TIMEOUT_S)).replies
    files = {next((one.code.files for one in apps if not one.name), OWN_FILES) for apps in replies.values()}
    if not offering or (hosts and not files):
        return None
    return RunCode(
        deployed=tuple(sorted(files or {OWN_FILES})),
        versions=tuple(sorted({one.app for one in offering})),
        hosts=tuple(hosts),
    )
