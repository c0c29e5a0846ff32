"""Checks whether a program accepts a state before any candidate is tried.

A program that only reads variables cannot use demos or instructions. Only building it reveals this, and a client has no
app. So a node builds it with a state, and gets invalid inputs that prevent it from running.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from meshnode.core.serialization import pack
from meshnode.core.text.json_text import to_json
from meshnode.errors import AppError, UnknownMethod
from meshnode.evaluation.coordinator import Evaluation, Settings
from meshnode.evaluation.scheduler.effects import Send
from meshnode.evaluation.scheduler.messages import RunTask
from meshnode.evaluation.scheduler.node_tracker import Distributed
from meshnode.mesh import Mesh
from meshnode.programs.state_validation import TAKES_NONE

_NO_INPUTS = pack(None)


class BuildOnly(Evaluation):
    """An evaluation that only builds the program: its inputs are not a mapping, so they are rejected."""

    def task(self, send: Send) -> RunTask:
        """Return the task with invalid inputs."""
        return msgspec.structs.replace(super().task(send), example=_NO_INPUTS)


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
        return TAKES_NONE not in str(error)
    return True
