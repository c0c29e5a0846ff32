"""Logs membership changes, batching those that occur close together."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Literal, TypeAlias

from meshnode.core.logs import get_logger
from meshnode.core.text.counts import abbreviated
from meshnode.mesh import Member, MemberChange

log = get_logger("meshnode.members")

GATHER_S = 1.0
NAMED = 8  # names listed per line; the rest are counted

MemberTransition: TypeAlias = Literal["died, or can't be reached", "left", "joined", "came back"]


class MembershipLog:
    """Logs nodes that join, leave, die or return. `me` is this node's id.

    Clients join and leave with every command, so they are logged at debug level.
    """

    def __init__(self, me: str, members: Callable[[], list[Member]]) -> None:
        self._me = me
        self._members = members
        self._since = 0  # incarnations begin at the start time, so a node with a higher one joined after this one
        self._pending: dict[MemberTransition, dict[str, str]] = {}  # names by id, most recent last
        self._timer: asyncio.TimerHandle | None = None

    def record(self, change: MemberChange) -> None:
        """Record a membership change."""
        member = change.member
        if member.node_id == self._me:
            self._since = self._since or member.incarnation
            return
        if (transition := self._transition(change)) is None:
            return
        if member.role == "client":
            log.debug(f"client {member.name} {transition}")
            return
        self._pending[transition] = {**self._pending.pop(transition, {}), member.node_id: member.name}
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(GATHER_S, self.flush)

    def flush(self) -> None:
        """Log the pending changes."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        pending, self._pending = self._pending, {}
        if not pending:
            return
        others = (one for one in self._members() if one.node_id != self._me and one.role == "node")
        there = sum(one.state in ("alive", "suspect") for one in others)
        for transition, names in pending.items():
            level = log.warning if transition == "died, or can't be reached" else log.info
            level(f"{_listed(sorted(names.values()))} {transition}", others_there=there)

    def _transition(self, change: MemberChange) -> MemberTransition | None:
        was_there, is_there = (state in ("alive", "suspect") for state in (change.before, change.member.state))
        if was_there == is_there:
            return None
        if is_there:
            if change.before is not None:
                return "came back"
            return "joined" if change.member.incarnation > self._since else None
        if change.before is None:
            return None  # gone before this node heard of it
        return "left" if change.member.state == "left" else "died, or can't be reached"


def _listed(names: list[str]) -> str:
    if len(names) == 1:
        return names[0]
    return f"{len(names)} nodes ({abbreviated(names, NAMED)})"
