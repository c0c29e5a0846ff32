"""Remembers the servers that have stopped or died without retiring, and so may return.

The member list forgets them after a while, and a stopped one at every restart. The last voter must still know of them
when it retires, because they cannot continue without its data.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import msgspec

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.host.atomic_files import write_atomic
from meshnode.core.host.failed_writes import FailedWrites
from meshnode.mesh import MemberChange

_FILE = "absent.json"
_MAX_NAMES = 64  # one is enough to keep the data


class AbsentServers:
    """Their `names`, which are stored in the data directory if there is one."""

    def __init__(self, data_dir: Path | None, failed_writes: FailedWrites) -> None:
        self.names: list[str] = []
        self._path = data_dir and data_dir / _FILE
        self._failed_writes = failed_writes
        if self._path is not None:
            with suppress(OSError, *UNDECODABLE):
                self.names = msgspec.json.decode(self._path.read_bytes(), type=list[str])

    def apply(self, change: MemberChange) -> None:
        """Follow a membership change."""
        member = change.member
        may_return = member.role == "node" and not member.diskless
        if member.retiring or member.state == "alive":
            self.discard(member.name)
        elif may_return and member.state != "suspect" and member.name not in self.names:
            self.names = [*self.names, member.name][-_MAX_NAMES:]
            self._save()

    def discard(self, name: str) -> None:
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
