"""Whether a program takes a state at all, found out before any is tried.

One that only reads variables has nowhere to put demos and instructions. Whoever builds it says so, and nobody else
knows: a client has no app. So a node is asked to build it with a state, and to run it on what no program runs on.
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


class _Build(Evaluation):
    """An evaluation that ends where the program is built: its inputs are refused then, for they are no mapping."""

    def task(self, send: Send) -> RunTask:
        """As it travels."""
        return msgspec.structs.replace(super().task(send), example=_NO_INPUTS)


async def takes_state(
    mesh: Mesh, program: str, *, distributed: Distributed, tags: Mapping[str, str], timeout_s: float
) -> bool:
    """False if the program can be given neither demos nor instructions. It is built for this, and not run.

    Raises Unreachable. What else is wrong with the program is left to its first run to tell.
    """
    settings = Settings(
        distributed=distributed, state=to_json({"demos": []}), tags=tags, task_timeout_s=timeout_s, retry_timeouts=False
    )
    try:
        await _Build(mesh, program, [{}], settings).run()
    except (AppError, UnknownMethod) as error:
        return TAKES_NONE not in str(error)
    return True
