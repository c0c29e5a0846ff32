"""The vote message, in its own module so that a node can serve it without importing the validator."""

from __future__ import annotations

from typing import ClassVar

from meshnode.mesh import ChannelName, Event


class VoteMessage(Event, array_like=True, frozen=True):
    """An encoded Simplex message for one round."""

    command: ClassVar[str] = "mesh.demos.vote"
    channel: ClassVar[ChannelName] = "coordination"

    round_id: str
    raw: bytes
