"""Carries a task's lane to the model router.

An optimization evaluates its candidates in numbered lanes, one at a time in each. The router prefers a different model
server for each lane, so that a candidate's prompt is computed on one server only. The lane is a suffix of the task's
mark, which already accompanies each of the task's model requests.

If all candidates ran together on all servers, their prefixes would evict each other. So an optimization runs a few at a
time, and similar ones in succession. Under a budget it does not reorder them, because the money could run out after
only one kind had been tried.
"""

from __future__ import annotations

_SEPARATOR = "@"


def lane_suffix(lane: int | None) -> str:
    """Return the suffix that encodes a lane in a task's mark (the tag on its model requests)."""
    return "" if lane is None else f"{_SEPARATOR}{lane}"


def lane_of(mark: str) -> int | None:
    """Return the lane in a task's mark, if any."""
    _, separator, lane = mark.rpartition(_SEPARATOR)
    return int(lane) if separator and lane.isdecimal() and len(lane) < 10 else None
