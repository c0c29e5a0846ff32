"""Remembers the servers that have stopped or died without retiring, and so may return.

The member list forgets them after a while, and a stopped one at every restart. The last voter must still know of them
when it retires, because they cannot continue without its data, and a backup is incomplete without their runs.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any, ClassVar

import msgspec

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.fan_out import request_all
from meshnode.core.host.atomic_files import write_atomic
from meshnode.core.host.failed_writes import FailedWrites
from meshnode.mesh import Member, MemberChange, Mesh, Request

_FILE = "absent.json"
_MAX_NAMES = 64  # one is enough to keep the data
_TIMEOUT_S = 3.0


class ListAbsentServers(Request[tuple[list[str], set[str]]], array_like=True, frozen=True):
    """Request for the names of the absent servers that a node remembers, and of those retired in their absence."""

    command: ClassVar[str] = "mesh.absent.list"
    reply: ClassVar[Any] = tuple[list[str], set[str]]


class DiscardAbsentServer(Request[None], array_like=True, frozen=True):
    """Request to forget a server that was retired in its absence."""

    command: ClassVar[str] = "mesh.absent.discard"
    reply: ClassVar[Any] = None

    name: str


class AbsentServers:
    """Their `names`, which are stored in the data directory if there is one."""

    def __init__(self, data_dir: Path | None, failed_writes: FailedWrites) -> None:
        self.names: list[str] = []
        self._removed: set[str] = set()  # gossip still lists these as stopped, also to nodes that join later
        self._path = data_dir and data_dir / _FILE
        self._failed_writes = failed_writes
        if self._path is not None:
            with suppress(OSError, *UNDECODABLE):
                self.names = msgspec.json.decode(self._path.read_bytes(), type=list[str])

    def serve(self, mesh: Mesh) -> None:
        """Register the handlers for peers' requests."""
        mesh.serve(ListAbsentServers, lambda _request, _caller: (self.names, self._removed))
        mesh.serve(DiscardAbsentServer, lambda request, _caller: self._remove(request.name))

    def apply(self, change: MemberChange) -> None:
        """Follow a membership change."""
        member = change.member
        may_return = member.role == "node" and not is_disposable(member)
        if "alive" in (member.state, change.before):  # it has returned, or a successor has its name
            self._removed.discard(member.name)
        if member.retiring or member.state == "alive":
            self._discard(member.name)
        elif may_return and member.state != "suspect" and member.name not in self.names:
            self.names = [*self.names, member.name][-_MAX_NAMES:]
            self._save()

    def _remove(self, name: str) -> None:
        self._removed.add(name)
        self._discard(name)

    def _discard(self, name: str) -> None:
        """Forget a server that has returned or was retired."""
        if name in self.names:
            self.names.remove(name)
            self._save()

    def _save(self) -> None:
        if self._path is not None:
            try:
                write_atomic(self._path, msgspec.json.encode(self.names), durable=False)
            except OSError as error:
                self._failed_writes.report(self._path, "absent servers", error, self._save)
            else:
                self._failed_writes.clear(self._path)


def is_disposable(member: Member) -> bool:
    """Return whether a node is expected to vanish without retiring, like a script, a batch job or a spot instance."""
    return member.diskless or member.voter == "never" or (member.batch_job and member.voter != "always")


async def list_absent_servers(mesh: Mesh) -> set[str]:
    """Return the nodes that are dead or stopped, as far as any live node knows. A client may never have met them."""
    responses = await request_all(mesh, _live_nodes(mesh), ListAbsentServers(), timeout_s=_TIMEOUT_S)
    nodes = [one for one in mesh.members() if one.role == "node" and not is_disposable(one)]
    absent = {one.name for one in nodes if one.state == "dead" or (one.state == "left" and not one.retiring)}
    removed: set[str] = set()
    for names, removed_names in responses.replies.values():
        absent.update(names)
        removed.update(removed_names)
    return absent - removed


async def discard_absent_server(mesh: Mesh, name: str) -> None:
    """Make all live nodes forget a server that was retired in its absence."""
    await request_all(mesh, _live_nodes(mesh), DiscardAbsentServer(name), timeout_s=_TIMEOUT_S)


def _live_nodes(mesh: Mesh) -> list[str]:
    return [one.node_id for one in mesh.members() if one.role == "node" and one.state == "alive"]
