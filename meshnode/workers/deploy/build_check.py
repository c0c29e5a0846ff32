"""Builds the programs of a release with their states, without running them."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping, Sequence

import msgspec

from meshnode.core.serialization import pack, unpack
from meshnode.core.text.json_text import to_json
from meshnode.errors import AppError, MeshError, Overloaded
from meshnode.evaluation.promoted_state import Promotion, digest_of
from meshnode.evaluation.state_loading import state_as_object
from meshnode.mesh import Member
from meshnode.optimization.state_precheck import NO_INPUTS, was_built
from meshnode.programs.adapters import Predictor
from meshnode.programs.dspy_state import demos_by_predictor
from meshnode.programs.roles import Group, leaves
from meshnode.programs.state_validation import split_model
from meshnode.programs.tasks.observation import TaskOptions
from meshnode.programs.tasks.result import TaskReply
from meshnode.workers.pool import WorkerPool
from meshnode.workers.protocol import Task


def plain_programs(pool: WorkerPool) -> list[str]:
    """Return the programs that this pool runs itself: all but ecosystems and their roles."""
    in_roles = {role.program for group in pool.ecosystems.values() for _, role in leaves(group)}
    return sorted(pool.programs() - pool.ecosystems.keys() - in_roles)


def role_programs(pool: WorkerPool, me: Member) -> list[str]:
    """Return the programs of the roles that this host takes."""
    return sorted({program for group in pool.ecosystems.values() for program in _role_programs(group, me)})


async def check_builds(pool: WorkerPool, states: Mapping[str, Promotion]) -> dict[str, str]:
    """Build these programs, and return `Release.steps`. A state of version 0 is a new one. Raises AppError."""
    steps = {}
    for program, promotion in states.items():
        if (error := await build_error(pool, program, promotion.state)) is not None:
            if promotion.state is None or await build_error(pool, program, None) is not None:
                raise AppError(f"{error}; if it cannot run on this host, add --skip-build")
            raise AppError(f"{error}; {_advice(program, promotion)}")
        predictors = await _predictors_of(pool, program, promotion.state)
        if not predictors:
            continue
        if _ignores_all_demos(predictors, promotion.state):
            raise AppError(f"no demo of {program!r} has the fields of a predictor; {_advice(program, promotion)}")
        steps[program] = digest_of(to_json([(one.name, one.inputs, one.outputs) for one in predictors]))
    return steps


async def build_error(pool: WorkerPool, program: str, state: bytes | None) -> MeshError | None:
    """Return why a program does not build with a state."""
    try:
        await _run(pool, Task(program=program, inputs=NO_INPUTS, state=split_model(state)[0]))
    except MeshError as error:
        return None if was_built(error) else error
    return None


async def _predictors_of(pool: WorkerPool, program: str, state: bytes | None) -> list[Predictor]:
    options = TaskOptions(finds_budget_gaps=True)
    reply = await _run(pool, Task(program=program, inputs=pack({}), state=split_model(state)[0], options=options))
    described = {} if reply.error is not None else unpack(reply.prediction)
    return msgspec.convert(described.get("predictors") or [], list[Predictor])


async def _run(pool: WorkerPool, task: Task) -> TaskReply:
    """Wait for a slot, because the pool may be serving."""
    while True:
        try:
            return await pool.run(task)
        except Overloaded as error:
            await asyncio.sleep(error.retry_after_s)


def _advice(program: str, promotion: Promotion) -> str:
    if promotion.version:
        return f"that is its version {promotion.version}, so push with --state {program}=FILE"
    return "give --state a state for this code"


def _ignores_all_demos(predictors: Sequence[Predictor], state: bytes | None) -> bool:
    """Return whether a state has demos, all of which DSPy would silently leave out of every prompt."""
    demos = None if state is None else state_as_object(state).get("demos")
    if not (demos and isinstance(demos, list)):
        return False
    seen = demos_by_predictor(demos, [one.name for one in predictors])
    return not any(
        demo.keys() & one.inputs and demo.keys() & one.outputs for one in predictors for demo in seen[one.name]
    )


def _role_programs(group: Group, me: Member) -> Iterator[str]:
    for role in group.roles:
        if role.tags.items() <= me.tags.items():
            yield from [role.program] if role.group is None else _role_programs(role.group, me)
