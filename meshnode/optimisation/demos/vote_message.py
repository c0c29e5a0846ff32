"""The message by which the nodes of a round vote. A node knows it from its start, and loads who votes for a round."""

from __future__ import annotations

from typing import ClassVar

from meshnode.mesh import ChannelName, Event


class Said(Event, array_like=True, frozen=True):
    """A message of the vote, as the core encodes it."""

    command: ClassVar[str] = "mesh.demos.vote"
    channel: ClassVar[ChannelName] = "coordination"

    round_id: str
    raw: bytes
