"""Explains a lost quorum."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from meshnode.mesh import Member


def lost_quorum(status: Mapping[str, Any], member: Callable[[str], Member | None]) -> str | None:
    """Return a message that names the missing voters, or None if there is a leader or a quorum.

    status: the result of `Node.status`. member: looks up a member by id.
    """
    voters: list[str] = status.get("voters") or []
    if status.get("leader") is not None or not voters:
        return None
    known = {voter: member(voter) for voter in voters}
    gone = [voter for voter, one in known.items() if one is None or one.state != "alive"]
    alive = len(voters) - len(gone)
    if alive > len(voters) // 2:
        return None
    names = ", ".join(sorted(one.name if (one := known[voter]) is not None else voter[:12] for voter in gone))
    return f"no leader: {alive} of {len(voters)} voters {'is' if alive == 1 else 'are'} there; bring back {names}"
