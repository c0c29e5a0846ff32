"""Builds the programs of a release with their states, without running them."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from meshnode.core.serialization import pack, unpack
from meshnode.core.text.json_text import to_json
from meshnode.errors import AppError, InvalidInput, MeshError, Overloaded
from meshnode.evaluation.promoted_state import Promotion, digest_of
from meshnode.evaluation.state_loading import state_as_object
from meshnode.optimization.state_precheck import NO_INPUTS, was_built
from meshnode.programs.adapters import Predictor
from meshnode.programs.dspy_state import demos_by_predictor
from meshnode.programs.roles import leaves
from meshnode.programs.state_validation import split_model
from meshnode.programs.tasks.observation import TaskOptions
from meshnode.programs.tasks.result import TaskReply
from meshnode.workers.ecosystems.role_states import leaf_states, read_state
from meshnode.workers.pool import WorkerPool
from meshnode.workers.protocol import Task
from meshnode.workers.started import Workers


def plain_programs(pool: WorkerPool) -> list[str]:
    """Return the programs that this pool runs itself: all but ecosystems and their roles."""
    in_roles = {role.program for group in pool.ecosystems.values() for _, role in leaves(group)}
    return sorted(pool.programs() - pool.ecosystems.keys() - in_roles)


async def check_builds(workers: Workers, states: Mapping[str, Promotion]) -> dict[str, str]:
    """Build the programs and this host's roles, and return `Release.steps`. Raises AppError.

    A state of version 0 is a new one.
    """
    steps = {}
    for program in plain_programs(workers.pool):
        promotion = states[program]
        steps[program] = await _check_build(workers.pool, program, promotion.state, _advice(program, promotion))
    for name, group in workers.pool.ecosystems.items():
        assert workers.roles is not None, "a hosted app has its roles"
        advice = _advice(name, states[name])
        try:
            state = read_state(split_model(states[name].state)[0], group)
        except InvalidInput as error:
            raise AppError(f"{error}; {advice}") from None
        for path, role, own in leaf_states(state, group):
            if (pool := workers.roles.pool_of(path)) is not None:
                steps[path] = await _check_build(pool, role.program, to_json(own) if own else None, advice)
                steps[role.program] = steps[path]
    return {program: digest for program, digest in steps.items() if digest}


async def _check_build(pool: WorkerPool, program: str, state: bytes | None, advice: str) -> str:
    if (error := await build_error(pool, program, state)) is not None:
        if state is None or await build_error(pool, program, None) is not None:
            raise AppError(f"{error}; if it cannot run on this host, add --skip-build")
        raise AppError(f"{error}; {advice}")
    described = await _describe(pool, program, state)
    if _ignores_all_demos(_predictors_in(described), state):
        raise AppError(f"no demo of {program!r} has the fields of a predictor; {advice}")
    return steps_in(described)


def steps_in(described: Mapping[str, Any]) -> str:
    """Return the digest of the predictors in a program's description; empty if it has none."""
    predictors = _predictors_in(described)
    return digest_of(to_json([(one.name, one.inputs, one.outputs) for one in predictors])) if predictors else ""


async def build_error(pool: WorkerPool, program: str, state: bytes | None) -> MeshError | None:
    """Return why a program does not build with a state."""
    try:
        await _run(pool, Task(program=program, inputs=NO_INPUTS, state=split_model(state)[0]))
    except MeshError as error:
        return None if was_built(error) else error
    return None


async def _describe(pool: WorkerPool, program: str, state: bytes | None) -> dict[str, Any]:
    options = TaskOptions(finds_budget_gaps=True)
    reply = await _run(pool, Task(program=program, inputs=pack({}), state=split_model(state)[0], options=options))
    return {} if reply.error is not None else dict(unpack(reply.prediction))


def _predictors_in(described: Mapping[str, Any]) -> list[Predictor]:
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
        return f"{program!r} has version {promotion.version}, so push with --state {program}=FILE"
    return "give --state a state for this code"


def _ignores_all_demos(predictors: Sequence[Predictor], state: bytes | None) -> bool:
    """Return whether a state has demos, all of which DSPy would silently leave out of every prompt."""
    demos = None if state is None or not predictors else state_as_object(state).get("demos")
    if not (demos and isinstance(demos, list)):
        return False
    seen = demos_by_predictor(demos, [one.name for one in predictors])
    return not any(
        demo.keys() & one.inputs and demo.keys() & one.outputs for one in predictors for demo in seen[one.name]
    )
