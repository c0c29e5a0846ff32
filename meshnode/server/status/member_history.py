"""Recent membership changes, for dashboards opened after they happened.

Changes are only observed while a viewer is connected. Others are detected when the next viewer connects, and are marked
`late` with the time of detection.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterable
from typing import Any

from meshnode.mesh import Member, MemberState

MAX_CHANGES = 50


class MemberHistory:
    """A bounded history of member state changes."""

    def __init__(self) -> None:
        self._states: dict[str, MemberState] = {}
        self._changes: deque[dict[str, Any]] = deque(maxlen=MAX_CHANGES)
        self._begun = False

    def observe(self, members: Iterable[Member], *, late: bool = False) -> None:
        """Record changes since the last call. late: no viewer was connected in between."""
        states = {one.node_id: one.state for one in members}
        if states == self._states:
            return
        for one in members:
            before = self._states.get(one.node_id)
            # On the first observation, record only unhealthy members.
            is_news = before != one.state if self._begun else one.state in ("dead", "suspect")
            if is_news and (before is not None or one.state != "left"):
                change = {"node_id": one.node_id, "name": one.name, "state": one.state, "before": before}
                self._changes.append({**change, "wall_ms": int(time.time() * 1000), "late": late})
        self._states, self._begun = states, True

    def describe(self) -> list[dict[str, Any]]:
        """Return the recorded changes, oldest first."""
        return list(self._changes)
