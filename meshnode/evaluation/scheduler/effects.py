"""What a plan asks to be done. The performer and the simulation perform these in the order given."""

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
    """Nobody wants this call's reply any more."""

    call: int


class Count(msgspec.Struct, frozen=True):
    """This call's reply is the outcome of its example."""

    call: int
    index: int
    node: str


class Fail(msgspec.Struct, frozen=True):
    """This example is a failed row: `reason` is what the last call failed with."""

    index: int
    node: str
    attempts: int
    reason: MeshError


class Starved(msgspec.Struct, frozen=True):
    """No node could be given work for `patience_ticks`; `reason` is the last failure. Add a node, or give up.

    hopeless: waiting won't help, for every node there is said that it can't run this program.
    """

    reason: MeshError
    hopeless: bool


class Stuck(msgspec.Struct, frozen=True):
    """This example was lost with `losses` nodes; the evaluation can't go on honestly with it."""

    index: int
    losses: int
    reason: MeshError


Effect: TypeAlias = Send | Cancel | Count | Fail | Starved | Stuck
