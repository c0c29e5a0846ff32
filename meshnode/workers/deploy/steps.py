"""Keeps a state with the predictors that it was chosen for. DSPy loads many states that were meant for others."""

from __future__ import annotations

from collections.abc import Collection

from meshnode.core.fan_out import request_all
from meshnode.errors import InvalidInput
from meshnode.evaluation.budget_check import inspect_program
from meshnode.evaluation.promoted_state import promotion_of
from meshnode.evaluation.scheduler.code_view import view_of_release
from meshnode.evaluation.scheduler.eligible_nodes import still_offers
from meshnode.mesh import Mesh
from meshnode.workers.deploy.build_check import steps_in
from meshnode.workers.deploy.messages import Built
from meshnode.workers.deploy.pinning import STATUS_TIMEOUT_S
from meshnode.workers.ecosystems.messages import GetRoleStatus


async def outdated_versions(mesh: Mesh, built: Built, given: Collection[str], *, force: bool) -> dict[str, int]:
    """Return `Release.outdated` for a build. Raises InvalidInput if a program would keep such a version.

    given: the programs with new states. force: assume that steps are the same if no host can tell.
    """
    machine = mesh.state.machine
    outdated = {}
    for program in built.release.programs:
        owner = machine.releases.of_program(program)
        if owner is not None and program in owner.outdated:
            outdated[program] = owner.outdated[program]
        if not (last_number := machine.promotions.of(program).last_number):
            continue
        changes = {await _has_changed(mesh, built, program, part) for part in built.roles.get(program, [program])}
        promotion = promotion_of(mesh.state, None, program)
        is_kept = promotion.state is not None and program not in given
        advice = f"push with --state {program}=FILE, which may also be the same state"
        if True in changes:
            outdated[program] = last_number
            if is_kept:
                raise InvalidInput(
                    f"the predictors or fields of {program!r} have changed since its version {promotion.version} was "
                    f"promoted; {advice}"
                )
        elif None in changes and is_kept and not force:
            raise InvalidInput(
                f"cannot tell whether the predictors of {program!r} have changed, because its current code does not "
                f"build or its hosts are busy; {advice}, or add --force"
            )
    return outdated


async def _has_changed(mesh: Mesh, built: Built, program: str, part: str) -> bool | None:
    """Compare a build's steps with those of the current code. None: its hosts cannot tell.

    part: the program itself, or the path of one of its roles, which may have been another program before.
    """
    if (steps := built.release.steps.get(part)) is None:
        return False
    owner = mesh.state.machine.releases.of_program(program)
    if owner is not None and part in owner.steps:
        return owner.steps[part] != steps
    members = view_of_release(mesh, program).members()  # its code was never pushed, or not built then
    hosts = [member.node_id for member in members if still_offers(member, program, {})]
    if not hosts:
        return False
    running = program
    if part != program:
        statuses = await request_all(mesh, hosts, GetRoleStatus(), timeout_s=STATUS_TIMEOUT_S)
        programs = {role["role"]: role["program"] for roles in statuses.replies.values() for role in roles}
        if part not in programs:
            return None if statuses.errors else False
        running = programs[part]
    described = [one for one in await inspect_program(view_of_release(mesh, running), running, {}) if one]
    return any(steps_in(one) not in ("", steps) for one in described) if described else None
