"""Maps allowed CURVE keys to node ids, in sync with membership.

A key is allowed when its member is introduced. It is removed when the member dies, leaves or is revoked, or when its
mesh key is removed; connections in both directions are then closed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from channels.security import Security, new_keys
from channels.transport import Channels
from meshnode.cluster.membership.messages import Record
from meshnode.mesh import Member

HANDSHAKE_WAIT_S = 1.0  # how long a handshake waits for the record containing its key
_REINTRODUCE_S = 0.2


class PeerAllowlist:
    """The peers allowed to connect, as decided by `belongs(record)`. Empty until `attach`."""

    def __init__(self, belongs: Callable[[Record], bool]) -> None:
        self._belongs = belongs
        self.public_key, secret_key = new_keys()
        self._members: dict[str, Member] = {}
        self._keys: dict[bytes, str] = {}
        self._by_member: dict[str, bytes] = {}
        self._channels: Channels | None = None
        self._record: Callable[[str], Record | None] = lambda _: None
        self._send_introduction: Callable[[str], None] = lambda _: None
        self._introduced_at: dict[str, float] = {}
        self.security = Security(
            public_key=self.public_key,
            secret_key=secret_key,
            allowed=self._keys.get,
            key_wait_s=HANDSHAKE_WAIT_S,
            belongs=self._by_member.__contains__,
            send_introduction=self._introduce_soon,
        )

    def attach(
        self,
        channels: Channels,
        record: Callable[[str], Record | None],
        send_introduction: Callable[[str], None],
        me: Member,
    ) -> None:
        """Attach to the channels and the membership callbacks, and allow this node's own key."""
        self._channels, self._record, self._send_introduction = channels, record, send_introduction
        self._allow(me.node_id, self.public_key)

    def introduce(self, member: Member) -> None:
        """Add a member, or update its key or address."""
        self._members[member.node_id] = member
        self._admit(member)

    def forget(self, member: Member) -> None:
        """Remove and disconnect a dead or departed member."""
        self._members.pop(member.node_id, None)
        self._disconnect(member.node_id)

    def review(self) -> list[str]:
        """Re-evaluate every member's admission and return the ids of those disconnected."""
        before = set(self._by_member)
        for member in list(self._members.values()):
            self._admit(member)
        return sorted(before - set(self._by_member))

    def _admit(self, member: Member) -> None:
        assert self._channels is not None
        record = self._record(member.node_id)
        if record is None or not self._belongs(record):
            self._disconnect(member.node_id)
            return
        self._allow(member.node_id, record.key)
        self._channels.set_peer(member.node_id, member.channels, record.key)

    def _allow(self, node_id: str, key: bytes) -> None:
        before = self._by_member.get(node_id)
        if before is not None and before != key:
            del self._keys[before], self._by_member[node_id]
        # If two members claim one key, it maps to the first; only the private key's holder can use it.
        if self._keys.setdefault(key, node_id) == node_id:
            self._by_member[node_id] = key

    def _disconnect(self, node_id: str) -> None:
        key = self._by_member.pop(node_id, None)
        if key is not None:
            self._keys.pop(key, None)
        if self._channels is not None:
            self._channels.drop_peer(node_id)

    def _introduce_soon(self, peer: str) -> None:
        # The four channels connect together, so one announcement suffices. Defer it, as the transport is busy.
        loop = asyncio.get_running_loop()
        now = loop.time()
        if now - self._introduced_at.get(peer, -1.0) < _REINTRODUCE_S:
            return
        if len(self._introduced_at) > 4096:
            self._introduced_at.clear()
        self._introduced_at[peer] = now
        loop.call_soon(self._send_introduction, peer)
