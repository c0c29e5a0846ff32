"""Persists known members, so that a restarted node finds its mesh even if every seed is gone.

The file is one JSON object, {"mesh_id": …, "peers": [{"name", "address", "alive"}]}, where `alive` is the member's
encoded record in hexadecimal. It contains no secrets. A corrupt file is ignored.
"""

from __future__ import annotations

from pathlib import Path

import msgspec
import structlog

from meshnode.cluster.membership.swim import Swim
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.host import failed_writes
from meshnode.core.host.atomic_files import write_atomic

log = structlog.get_logger("meshnode.membership")

_MAX_PEERS = 256  # any one reachable peer is enough to rejoin


class StoredPeer(msgspec.Struct, frozen=True):
    """A member as stored in the peers file."""

    name: str
    address: str
    alive: str


class _File(msgspec.Struct, frozen=True):
    mesh_id: str
    peers: list[StoredPeer]


def peers_of(swim: Swim) -> list[StoredPeer]:
    """Return the members to store: all others that have not left, live ones first because the list is truncated."""
    return [
        StoredPeer(member.name, member.address, swim.alive(member.node_id).hex())
        for member in sorted(swim.members(), key=lambda member: member.state)
        if member.node_id != swim.me.node_id and member.state != "left"
    ]


def load_peers(path: Path, mesh_id: str) -> list[StoredPeer]:
    """Load the stored peers. Return none if the file is missing, corrupt or from another mesh."""
    try:
        stored = msgspec.json.decode(path.read_bytes(), type=_File)
    except FileNotFoundError:
        return []
    except (OSError, *UNDECODABLE) as error:
        log.warning("cannot read the peers file; ignoring it", path=str(path), error=str(error))
        return []
    return stored.peers if stored.mesh_id == mesh_id else []


def save_peers(path: Path, mesh_id: str, peers: list[StoredPeer]) -> None:
    """Replace the stored peers."""
    try:
        write_atomic(path, msgspec.json.encode(_File(mesh_id, peers[:_MAX_PEERS])), durable=False)
    except OSError as error:
        failed_writes.current().report(path, "known peers", error, lambda: save_peers(path, mesh_id, peers))
    else:
        failed_writes.current().clear(path)
