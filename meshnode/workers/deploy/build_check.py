"""Builds the programs of a pushed app in a temporary worker, before any serving worker loads it."""

from __future__ import annotations

from collections.abc import Iterator

from meshnode.errors import AppError, MeshError
from meshnode.evaluation.promoted_state import starting_promotion
from meshnode.mesh import Member, Mesh
from meshnode.optimization.state_precheck import NO_INPUTS, was_built
from meshnode.programs.app import App
from meshnode.programs.roles import Group, leaves
from meshnode.programs.state_validation import split_model
from meshnode.workers.hosts import Host
from meshnode.workers.pool import WorkerPool
from meshnode.workers.protocol import Task


async def check_builds(mesh: Mesh, app: App, host: Host) -> None:
    """Build each program with and without its promoted state. Nothing runs, and roles for other hosts are skipped.

    host: starts workers in the pushed folder. Raises AppError, or NoLeader if the promoted states are unknown.
    """
    async with WorkerPool(app, threads=1, host=host) as pool:
        pool.unbuilt.is_logged = False
        groups = pool.ecosystems.values()
        in_roles = {role.program for group in groups for _, role in leaves(group)}
        hosted = {program for group in groups for program in _role_programs(group, mesh.me)}
        for program in sorted((pool.programs() - pool.ecosystems.keys() - in_roles) | hosted):
            await _build(pool, program, None, "if it cannot run on this host, push with --skip-build")
            if (promoted := await starting_promotion(mesh, program)).state is not None:
                advice = f"this is its promoted version {promoted.version}: roll that back, or push with --skip-build"
                await _build(pool, program, split_model(promoted.state)[0], advice)


def _role_programs(group: Group, me: Member) -> Iterator[str]:
    for role in group.roles:
        if role.tags.items() <= me.tags.items():
            yield from [role.program] if role.group is None else _role_programs(role.group, me)


async def _build(pool: WorkerPool, program: str, state: bytes | None, advice: str) -> None:
    try:
        await pool.run(Task(program=program, inputs=NO_INPUTS, state=state))
    except MeshError as error:
        if not was_built(error):
            raise AppError(f"{error}; {advice}") from None
