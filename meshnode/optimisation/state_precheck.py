"""Checks whether a program accepts a state before any candidate is tried, or before a promotion.

A program that only reads variables cannot use demos or instructions. Only building it reveals this, and a client has no
app. So a node builds it with a state, and gets invalid inputs that prevent it from running.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

import msgspec

from meshnode.core.legacy_errors import reason_of
from meshnode.core.serialization import pack
from meshnode.core.text.json_text import to_json
from meshnode.errors import AppError, InvalidInput, MeshError, Overloaded, UnknownMethod
from meshnode.evaluation.coordinator import Evaluation, Settings
from meshnode.evaluation.scheduler.effects import Send
from meshnode.evaluation.scheduler.eligible_nodes import still_offers
from meshnode.evaluation.scheduler.messages import RunTask
from meshnode.evaluation.scheduler.node_tracker import Distributed
from meshnode.mesh import Member, Mesh
from meshnode.recovery import Reason

BUILD_S = 300.0
NO_INPUTS = pack(None)


class BuildOnly(Evaluation):
    """An evaluation that only builds the program: its inputs are not a mapping, so they are rejected."""

    def task(self, send: Send) -> RunTask:
        """Return the task with invalid inputs."""
        return msgspec.structs.replace(super().task(send), example=NO_INPUTS)


def was_built(error: MeshError) -> bool:
    """Whether the error from a task with `NO_INPUTS` shows that the program was built successfully."""
    return reason_of(error) == Reason.BAD_INPUTS


async def takes_state(
    mesh: Mesh, program: str, *, distributed: Distributed, tags: Mapping[str, str], timeout_s: float
) -> bool:
    """Return whether the program accepts demos or instructions. Builds it without running it.

    Raises Unreachable. Other program errors surface on its first run.
    """
    settings = Settings(
        distributed=distributed, state=to_json({"demos": []}), tags=tags, task_timeout_s=timeout_s, retry_timeouts=False
    )
    try:
        await BuildOnly(mesh, program, [{}], settings).run()
    except (AppError, UnknownMethod) as error:
        return reason_of(error) != Reason.TAKES_NO_STATE
    return True


async def require_loadable(mesh: Mesh, program: str, state: bytes | None) -> None:
    """Have one node of each app version build the program with this state, without running it.

    Raises InvalidInput if the program cannot load it, UnknownMethod, or the error of an unavailable node.
    """
    by_version: dict[str, list[Member]] = {}
    for member in sorted(mesh.members(), key=lambda one: (one.state != "alive", one.busy - one.slots)):
        if still_offers(member, program, {}):
            by_version.setdefault(member.app, []).append(member)
    task = RunTask(program, NO_INPUTS, state)
    for members in by_version.values() or [[mesh.me]]:  # a process may run an app that it does not advertise
        errors = []
        for member in members:
            if (error := await _build_error(mesh, member, task)) is None:
                break
            errors.append(error)
        else:
            error = next((one for one in errors if isinstance(one, AppError | InvalidInput)), None)
            if error is None:
                raise errors[0]
            where = f" on {members[0].name}, which runs another app version" if len(by_version) > 1 else ""
            raise InvalidInput(f"this state cannot be loaded{where}: {error}")


async def _build_error(mesh: Mesh, member: Member, task: RunTask) -> MeshError | None:
    deadline = asyncio.get_running_loop().time() + BUILD_S
    while True:
        try:
            await mesh.request(member.node_id, task, timeout_s=BUILD_S)
        except Overloaded as error:
            if asyncio.get_running_loop().time() > deadline:
                return error
            await asyncio.sleep(max(error.retry_after_s, 0.05))
        except MeshError as error:
            return None if was_built(error) else error
        else:
            return None
