"""Explains a lost quorum by naming the voters that the mesh waits for."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.host.atomic_files import write_atomic
from meshnode.core.text.counts import counted
from meshnode.mesh import Member

NAMES_FILE = "voters.json"
_MAX_NAMED = 5


class QuorumDiagnosis:
    """Names missing voters. Their names are persisted, because the member list forgets nodes that have left."""

    def __init__(self, members: Callable[[], Sequence[Member]], data_dir: Path | None) -> None:
        self._members = members
        self._path = None if data_dir is None else data_dir / NAMES_FILE
        self._names: dict[str, str] = {}
        if self._path is not None:
            with contextlib.suppress(OSError, *UNDECODABLE):
                self._names = msgspec.json.decode(self._path.read_bytes(), type=dict[str, str])

    def remember(self, replicas: Sequence[str]) -> None:
        """Record the names of the current voters and learners."""
        if all(node in self._names for node in replicas):
            return
        known = self._names | {member.node_id: member.name for member in self._members()}
        names = {node: known[node] for node in replicas if node in known}
        if names != self._names:
            self._names = names
            if self._path is not None:
                with contextlib.suppress(OSError):  # messages then show ids
                    write_atomic(self._path, msgspec.json.encode(names), durable=False)

    def members(self, voters: Sequence[str]) -> list[Member]:
        """Return the member list, plus a dead member for each voter that it has forgotten."""
        members = list(self._members())
        forgotten = sorted(set(voters) - {member.node_id for member in members})
        return members + [
            Member(name=self._names.get(node, node[:12]), node_id=node, state="dead", address="") for node in forgotten
        ]

    def explain(self, voters: Sequence[str]) -> str | None:
        """Say which nodes must return before there can be a leader. None if a majority of the voters is alive."""
        members = {member.node_id: member for member in self.members(voters)}
        if not voters:
            away = sorted({one.name for one in members.values() if one.role == "node" and one.state != "alive"})
            return f"no voter has responded; cannot reach {', '.join(away[:_MAX_NAMED])}" if away else None
        missing = [voter for voter in voters if members[voter].state != "alive"]
        alive = len(voters) - len(missing)
        if alive > len(voters) // 2:
            return None
        names = sorted(members[one].name for one in missing)
        verb = "is" if 1 in (alive, len(voters)) else "are"
        problem = f"{alive} of {counted(len(voters), 'voter')} {verb} up; waiting for {', '.join(names)}"
        diskless = [one for one in missing if members[one].diskless]
        if len(voters) - len(diskless) <= len(voters) // 2:
            problem += " (they must reconnect: without a data directory, a restart will not help)"
        return problem
