"""Persists known members, so that a restarted node finds its mesh even if every seed is gone.

The file is one JSON object, {"mesh_id": …, "peers": [{"name", "address", "alive"}]}, where `alive` is the member's
encoded record in hexadecimal. "writer" is the process that wrote it, which a copy of the data directory looks for. The
file contains no secrets, and is ignored if corrupt.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import msgspec

from meshnode.cluster.membership.messages import IdentityHolder
from meshnode.cluster.membership.swim import Swim
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.host import failed_writes
from meshnode.core.host.atomic_files import write_atomic
from meshnode.core.logs import get_logger
from meshnode.mesh import Member, MemberChange

log = get_logger("meshnode.membership")

_MAX_PEERS = 256  # any one reachable peer is enough to rejoin
_INTERVAL_S = 10.0
_SMALL_MESH = 8


class StoredPeer(msgspec.Struct, frozen=True):
    """A member as stored in the peers file."""

    name: str
    address: str
    alive: str


class _File(msgspec.Struct, frozen=True):
    mesh_id: str
    peers: list[StoredPeer]
    writer: IdentityHolder | None = None


def export_peers(mesh_id: str, content: bytes, members: Iterable[Member]) -> bytes:
    """Return a peers file for another node: a file's content, and the addresses of the members that it lacks."""
    peers = {member.address: StoredPeer(member.name, member.address, "") for member in members}
    with suppress(*UNDECODABLE):
        peers |= {peer.address: peer for peer in msgspec.json.decode(content, type=_File).peers}
    return msgspec.json.encode(_File(mesh_id, list(peers.values())[:_MAX_PEERS]))


class PeersFile:
    """The file at `path`, which follows the members of `swim`."""

    def __init__(self, path: Path, swim: Swim) -> None:
        self._path = path
        self._swim = swim
        self._saved: list[StoredPeer] = []
        self._stored: list[StoredPeer] = []  # the file's content, which may include addresses from a backup
        self.writer: IdentityHolder | None = None
        self._is_claimed = False
        self._due = -math.inf
        self._failed_writes = failed_writes.current()

    def load(self, mesh_id: str) -> list[StoredPeer]:
        """Load the stored peers. Return none if the file is missing, corrupt or from another mesh."""
        try:
            stored = msgspec.json.decode(self._path.read_bytes(), type=_File)
        except FileNotFoundError:
            return []
        except (OSError, *UNDECODABLE) as error:
            log.warning("cannot read the peers file; ignoring it", path=str(self._path), error=str(error))
            return []
        if stored.mesh_id != mesh_id:
            return []
        self._stored, self.writer = stored.peers, stored.writer
        return stored.peers

    def save(self, mesh_id: str) -> None:
        """Store all other members that have not left, if they changed. Truncation drops clients, then dead nodes."""
        swim = self._swim
        peers = [
            StoredPeer(member.name, member.address, swim.alive(member.node_id).hex())
            for member in sorted(swim.members(), key=lambda member: (member.role == "client", member.state))
            if member.node_id != swim.me.node_id and member.state != "left"
        ]
        if peers != self._saved:
            self._saved = self._stored = peers
            self._write(_File(mesh_id, peers[:_MAX_PEERS], self.writer))

    def claim(self, mesh_id: str) -> None:
        """Store this process as the writer. Call it once the previous writer is known to be gone."""
        self._is_claimed = True
        me = self._swim.me
        self.writer = IdentityHolder(me.name, me.address, me.started)
        self._write(_File(mesh_id, self._stored[:_MAX_PEERS], self.writer))

    def save_if_due(self, mesh_id: str, now: float) -> None:
        """Save at most once per interval."""
        if now >= self._due:
            self._due = now + _INTERVAL_S
            self.save(mesh_id)

    def save_if_new(self, mesh_id: str, change: MemberChange) -> None:
        """Save when a node joins or moves in a small mesh, because after a crash it may be the only way back."""
        if not self._is_claimed:
            return  # during the first join the member list is incomplete, and must not replace the stored one
        if change.member.role != "node" or self._swim.statistics()["live"] > _SMALL_MESH:
            return
        has_moved = all(peer.address != change.member.address for peer in self._saved)
        if has_moved or change.before in (None, "dead", "left"):
            self.save(mesh_id)

    def _write(self, content: _File) -> None:
        try:
            write_atomic(self._path, msgspec.json.encode(content), durable=False)
        except OSError as error:
            self._failed_writes.report(self._path, "known peers", error, lambda: self._write(content))
        else:
            self._failed_writes.clear(self._path)
