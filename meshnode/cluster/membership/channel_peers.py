"""Registers live members with the channels, and again when their addresses or credentials change."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import NamedTuple, Protocol

from meshnode.cluster.membership.messages import Record
from meshnode.mesh import Member, Request


class PeerRequester(Protocol):
    """A function that sends a request to a peer, such as `Dispatch.request`."""

    def __call__[R](self, peer: str, message: Request[R], *, timeout_s: float) -> Awaitable[R]:
        """Send a request and await the response. Raises MeshError."""
        ...


class _RegisteredPeer(NamedTuple):
    member: Member
    key: bytes  # channel key, regenerated at each start
    proof: tuple[bytes, bytes]  # admission tag and certificate


class ChannelPeers:
    """Calls `introduce(member)` or `forget(member)` once per change."""

    def __init__(self, introduce: Callable[[Member], None], forget: Callable[[Member], None]) -> None:
        self._introduce = introduce
        self._forget = forget
        self._introduced: dict[str, _RegisteredPeer] = {}

    def is_new(self, member: Member, record: Record | None) -> bool:
        """Return whether the member is unregistered, or its addresses or key have changed."""
        known = self._introduced.get(member.node_id)
        return known is None or (known.member.channels, known.key) != (member.channels, _key_of(record))

    def register(self, member: Member, record: Record | None) -> None:
        """Register a live member if it is new or has changed."""
        # New credentials may readmit a member that was disconnected when its mesh key was removed.
        proof = (record.admission, record.certificate) if record is not None else (b"", b"")
        if self.is_new(member, record) or self._introduced[member.node_id].proof != proof:
            self._introduced[member.node_id] = _RegisteredPeer(member, _key_of(record), proof)
            self._introduce(member)

    def unregister(self, node_id: str) -> None:
        """Unregister a member."""
        known = self._introduced.pop(node_id, None)
        if known is not None:
            self._forget(known.member)


def _key_of(record: Record | None) -> bytes:
    return record.key if record is not None else b""
