"""What became of members lately: who joined, came back, is suspected, died or left; for pages opened after it.

It is seen by whoever looks at the mesh. What happened while nobody did is found when somebody looks again: it is told
as `late`, with the time at which it was found.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterable
from typing import Any

from meshnode.mesh import Member, MemberState

KEPT = 50


class Moves:
    """The last changes of members' states, oldest first, in plain values: `describe`."""

    def __init__(self) -> None:
        self._states: dict[str, MemberState] = {}
        self._kept: deque[dict[str, Any]] = deque(maxlen=KEPT)
        self._begun = False

    def see(self, members: Iterable[Member], *, late: bool = False) -> None:
        """Compare with who was there the last time. late: nobody has looked since."""
        states = {one.node_id: one.state for one in members}
        if states == self._states:
            return
        for one in members:
            before = self._states.get(one.node_id)
            # Of who was there before anybody looked, only what is wrong is worth a word.
            is_news = before != one.state if self._begun else one.state in ("dead", "suspect")
            if is_news and (before is not None or one.state != "left"):
                told = {"node_id": one.node_id, "name": one.name, "state": one.state, "before": before}
                self._kept.append({**told, "wall_ms": int(time.time() * 1000), "late": late})
        self._states, self._begun = states, True

    def describe(self) -> list[dict[str, Any]]:
        """All that are kept."""
        return list(self._kept)
