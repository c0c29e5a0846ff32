"""Chooses the code that a run starts with, so that a later push does not change it, and finds it for each task."""

from __future__ import annotations

from consensus.machines.releases import Release
from meshnode.core.fan_out import request_all
from meshnode.evaluation.promoted_state import await_known
from meshnode.evaluation.scheduler.code_view import released_code
from meshnode.evaluation.scheduler.eligible_nodes import still_offers
from meshnode.evaluation.scheduler.messages import RunTask
from meshnode.mesh import Mesh, State
from meshnode.programs.tasks.run_code import OWN_FILES, RunCode
from meshnode.workers.deploy.messages import OWN_APP, ListHosted

STATUS_TIMEOUT_S = 2.0


async def deployed_code(mesh: Mesh, program: str) -> RunCode | None:
    """Return the program's release, or else the code that the members run. None if no push can change it."""
    if not any(one.accepts_apps for one in mesh.members()):
        return None
    await await_known(mesh)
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


async def release_of_task(state: State, task: RunTask) -> Release | None:
    """Return the release that a task names, or else that of its program, unless its run started without one.

    `OWN_APP`: its caller has not seen the program's first release yet. Raises NoLeader.
    """
    releases = state.machine.releases
    code = task.code
    if code is None:
        release = releases.of_program(task.program)
        return OWN_APP if release and task.is_unreleased and not release.is_adopted else release
    if code.release and releases.get(code.release) is None:  # its caller may be ahead
        await state.barrier("linearizable")
    release = releases.get(code.release)
    return release if release is not None and release.code.files in code.deployed else None
