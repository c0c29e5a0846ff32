"""Learns rate limits from a model server's responses, so that users need not configure them. No I/O.

| signal | vendor | learned |
|---|---|---|
| x-ratelimit-limit-requests, -tokens; -remaining-…, -reset-… | OpenAI, Azure, most | per-minute limits only |
| x-ratelimit-renewalperiod-… | Azure | the window; a shorter one is scaled to a minute |
| anthropic-ratelimit-requests-limit, -tokens-limit, … | Anthropic | the same |
| QuotaFailure in the body of a 429 | Gemini | the same; `upstream_errors` converts it to headers |
| 429 without a limit | any | nothing: each endpoint's throttle adapts |

Learned limits go in the Raft log (`Limit(…, by="server")`) rather than gossip, because they must apply immediately to
quota leases and reach nodes that join later. They rarely change, so this is cheap.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from consensus.machines.ledger import NONE, Per, Rules
from meshnode.models.responses.upstream_errors import seconds

#: Earlier releases guessed unreported limits and marked them with this otherwise unused `per` value.
GUESSED: Per = "day"
MINUTE_S = 60.0
OUTDATED_S = 3600.0  # a learned limit expires unless the server repeats it


def reported_limits(headers: Mapping[str, str]) -> tuple[Rules, bool] | None:
    """Return the reported per-minute limits and whether over half is used, or None if none are reported."""
    requests, tokens = _reported(headers, "requests"), _reported(headers, "tokens")
    if requests is None and tokens is None:
        return None
    is_near = any(one is not None and one[1] is not None and one[1] * 2 < one[0] for one in (requests, tokens))
    return Rules(requests[0] if requests else 0, tokens[0] if tokens else 0), is_near


def _reported(headers: Mapping[str, str], what: str) -> tuple[int, int | None] | None:
    """Return the per-minute limit and remaining quota for requests or tokens."""
    if limit := _count(headers.get(f"anthropic-ratelimit-{what}-limit")):
        return limit, _count(headers.get(f"anthropic-ratelimit-{what}-remaining"))
    if not (limit := _count(headers.get(f"x-ratelimit-limit-{what}"))):
        return None
    left = _count(headers.get(f"x-ratelimit-remaining-{what}"))
    if period_s := seconds(headers.get(f"x-ratelimit-renewalperiod-{what}", "")):
        if not 1 <= period_s <= MINUTE_S:
            return None
        scale = MINUTE_S / period_s
        return int(limit * scale), None if left is None else int(left * scale)
    resets_s = seconds(headers.get(f"x-ratelimit-reset-{what}", "")) or 0.0
    # Infer the limit's window (a minute or a day) from the time until the quota is fully restored.
    used = limit if left is None else limit - left
    window_s = resets_s * limit / used if used > 0 else math.inf
    if left is not None and 0 < window_s < MINUTE_S / 4:
        return None  # probably a limit per second or per ten seconds
    return (limit, left) if window_s <= 2 * MINUTE_S else None


def _count(text: str | None) -> int | None:
    """Parse a non-negative integer. Azure sends -1 for unknown values."""
    return int(text) if text and text.isascii() and text.isdecimal() and len(text) < 15 else None


class RateLimitLearner:
    """Decides when one endpoint's responses should change its learned limit.

    Methods take the current limit as `learned`, and return the new one or None for no change.
    """

    def __init__(self) -> None:
        self._learned = NONE
        self._since_s = -math.inf  # when the limit last changed or was confirmed
        self._second = -1.0  # time of the last response, truncated to seconds

    def on_reported(self, now_s: float, learned: Rules, reported: Rules, *, is_near: bool) -> Rules | None:
        """Handle a reported limit. A first limit is only adopted when usage is close to it (`is_near`)."""
        self._track(now_s, learned)
        if reported == learned:
            self._since_s = now_s
            return None
        # Change rarely: servers may report different limits, and each change is a Raft write.
        may_change = now_s - self._since_s >= MINUTE_S or learned.per == GUESSED or learned == NONE
        return reported if may_change and (is_near or learned != NONE) else None

    def should_sample(self, now_s: float) -> bool:
        """Return True at most once per second, to sample responses for rate limit headers."""
        second, self._second = self._second, now_s // 1
        return second != self._second

    def on_unreported(self, now_s: float, learned: Rules) -> Rules | None:
        """Handle a response that reports no limit, expiring an outdated one."""
        self._track(now_s, learned)
        is_over = learned.per == GUESSED or now_s - self._since_s >= OUTDATED_S
        return NONE if is_over and learned != NONE else None

    def _track(self, now_s: float, learned: Rules) -> None:
        if learned != self._learned:
            self._learned, self._since_s = learned, now_s
