"""Builds the programs of a release with their states, without running them."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping

from meshnode.errors import AppError, MeshError, Overloaded
from meshnode.evaluation.promoted_state import Promotion
from meshnode.mesh import Member
from meshnode.optimization.state_precheck import NO_INPUTS, was_built
from meshnode.programs.roles import Group, leaves
from meshnode.programs.state_validation import split_model
from meshnode.workers.pool import WorkerPool
from meshnode.workers.protocol import Task


def plain_programs(pool: WorkerPool) -> list[str]:
    """Return the programs that this pool runs itself: all but ecosystems and their roles."""
    in_roles = {role.program for group in pool.ecosystems.values() for _, role in leaves(group)}
    return sorted(pool.programs() - pool.ecosystems.keys() - in_roles)


def role_programs(pool: WorkerPool, me: Member) -> list[str]:
    """Return the programs of the roles that this host takes."""
    return sorted({program for group in pool.ecosystems.values() for program in _role_programs(group, me)})


async def check_builds(pool: WorkerPool, states: Mapping[str, Promotion]) -> None:
    """Build these programs. A state of version 0 is a new one. Raises AppError for the first that fails."""
    for program, promotion in states.items():
        error = await build_error(pool, program, promotion.state)
        if error is None:
            continue
        if promotion.state is None or await build_error(pool, program, None) is not None:
            raise AppError(f"{error}; if it cannot run on this host, add --skip-build")
        if promotion.version:
            raise AppError(f"{error}; that is its version {promotion.version}, so push with --state {program}=FILE")
        raise AppError(f"{error}; give --state a state for this code")


async def build_error(pool: WorkerPool, program: str, state: bytes | None) -> MeshError | None:
    """Return why a program does not build with a state. Waits for a slot, because the pool may be serving."""
    while True:
        try:
            await pool.run(Task(program=program, inputs=NO_INPUTS, state=split_model(state)[0]))
        except Overloaded as error:
            await asyncio.sleep(error.retry_after_s)
        except MeshError as error:
            return None if was_built(error) else error
        else:
            return None


def _role_programs(group: Group, me: Member) -> Iterator[str]:
    for role in group.roles:
        if role.tags.items() <= me.tags.items():
            yield from [role.program] if role.group is None else _role_programs(role.group, me)
