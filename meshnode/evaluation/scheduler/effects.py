"""The effects that a plan returns. The executor and the simulation perform them in order."""

from __future__ import annotations

from typing import TypeAlias

import msgspec

from meshnode.errors import MeshError


class Send(msgspec.Struct, frozen=True):
    """Send this example to this node; `attempt` counts its sends from 1."""

    call: int
    index: int
    node: str
    attempt: int


class Cancel(msgspec.Struct, frozen=True):
    """Cancel a call whose reply is no longer needed."""

    call: int


class Count(msgspec.Struct, frozen=True):
    """Accept this call's reply as the outcome of its example."""

    call: int
    index: int
    node: str


class Fail(msgspec.Struct, frozen=True):
    """Record this example as a failed row. `reason` is the last call's error."""

    index: int
    node: str
    attempts: int
    reason: MeshError


class Starved(msgspec.Struct, frozen=True):
    """No node accepted work for `starvation_ticks`. `reason` is the last failure.

    hopeless: waiting cannot help, because every node reported that it cannot run the program.
    """

    reason: MeshError
    hopeless: bool


class Stuck(msgspec.Struct, frozen=True):
    """This example was in flight on `losses` lost nodes, so it cannot be scored."""

    index: int
    losses: int
    reason: MeshError


Effect: TypeAlias = Send | Cancel | Count | Fail | Starved | Stuck
