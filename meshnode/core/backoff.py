"""Capped exponential backoff."""

from __future__ import annotations

_MAX_DOUBLINGS = 64  # enough to reach any cap; an unbounded retry count would overflow a float


def backoff_delay[Delay: (int, float)](
    delay: Delay, maximum: Delay, *, doublings: int = 1, minimum: Delay | None = None
) -> Delay:
    """Double `delay` the given number of times, and clamp the result to `minimum` and `maximum`.

    Pass either the previous delay, or the initial delay and the retry count as `doublings`. `minimum` starts a
    sequence whose previous delay is zero. Callers add jitter themselves, so that simulations stay deterministic.
    """
    delay *= 1 << min(max(doublings, 0), _MAX_DOUBLINGS)
    return min(delay if minimum is None else max(delay, minimum), maximum)
