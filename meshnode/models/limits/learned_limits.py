"""What a model's own server tells of its limits, so that nobody has to know them. Pure.

| what it says | who | what is learned |
|---|---|---|
| x-ratelimit-limit-requests, -tokens; -remaining-…, -reset-… | OpenAI, Azure, most | a limit a minute, not one a day |
| anthropic-ratelimit-requests-limit, -tokens-limit, … | Anthropic | the same |
| QuotaFailure in the body of a 429 | Gemini | the same; `refusals` tells it in the first form |
| 429, and no number | anyone | nothing: each endpoint's throttle finds its pace |

The mesh's log keeps it (`Limit(…, by="server")`), and not gossip: what is learned has to count at once for the shares
that the log gives out, and a node that joins later must know it. It changes seldom, so that costs next to nothing.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from consensus.machines.ledger import NONE, Per, Rules
from meshnode.models.upstream_errors import seconds

#: Earlier releases guessed a limit where a server told none, and marked it so, in rules that are about no money.
GUESSED: Per = "day"
MINUTE_S = 60.0
OUTDATED_S = 3600.0  # a server's word, unless it is said again


def told_limits(headers: Mapping[str, str]) -> tuple[Rules, bool] | None:
    """What a server allows in a minute, and whether more than half of that is used; None: it does not say."""
    requests, tokens = _told(headers, "requests"), _told(headers, "tokens")
    if requests is None and tokens is None:
        return None
    is_near = any(one is not None and one[1] is not None and one[1] * 2 < one[0] for one in (requests, tokens))
    return Rules(requests[0] if requests else 0, tokens[0] if tokens else 0), is_near


def _told(headers: Mapping[str, str], what: str) -> tuple[int, int | None] | None:
    """The limit of one thing a minute, and how much of it is left."""
    if limit := _count(headers.get(f"anthropic-ratelimit-{what}-limit")):
        return limit, _count(headers.get(f"anthropic-ratelimit-{what}-remaining"))
    if not (limit := _count(headers.get(f"x-ratelimit-limit-{what}"))):
        return None
    left = _count(headers.get(f"x-ratelimit-remaining-{what}"))
    resets_s = seconds(headers.get(f"x-ratelimit-reset-{what}", "")) or 0.0
    # It says when all will be there again. From that follows for how long the limit is: a minute, or a day.
    used = limit if left is None else limit - left
    window_s = resets_s * limit / used if used > 0 else math.inf
    return (limit, left) if window_s <= 2 * MINUTE_S else None


def _count(text: str | None) -> int | None:
    """A whole number; Azure says -1 for what it does not know."""
    return int(text) if text and text.isascii() and text.isdecimal() and len(text) < 15 else None


class Lessons:
    """What one endpoint learns of its server. Each method returns what all are to keep to from now on; None: as before.

    learned: what the mesh keeps to now for that reason.
    """

    def __init__(self) -> None:
        self._learned = NONE
        self._since_s = -math.inf  # when that changed, or was said again
        self._second = -1.0  # of the last answer

    def hear(self, now_s: float, learned: Rules, told: Rules, *, is_near: bool) -> Rules | None:
        """The server has told its limit. is_near: it was reached, or will be soon; else nobody has to keep to it."""
        self._look(now_s, learned)
        if told == learned:
            self._since_s = now_s
            return None
        # Servers may differ in what they tell, and each change is a write.
        may_change = now_s - self._since_s >= MINUTE_S or learned.per == GUESSED or learned == NONE
        return told if may_change and (is_near or learned != NONE) else None

    def count(self, now_s: float) -> bool:
        """The server has answered. True once a second: so often it is worth a look what there is to learn."""
        second, self._second = self._second, now_s // 1
        return second != self._second

    def go_on(self, now_s: float, learned: Rules) -> Rules | None:
        """The server has answered, and said nothing of limits."""
        self._look(now_s, learned)
        is_over = learned.per == GUESSED or now_s - self._since_s >= OUTDATED_S
        return NONE if is_over and learned != NONE else None

    def _look(self, now_s: float, learned: Rules) -> None:
        if learned != self._learned:
            self._learned, self._since_s = learned, now_s
