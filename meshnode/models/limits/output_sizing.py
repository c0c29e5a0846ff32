"""Chooses output limits at which concurrent requests fit into a budget together. No I/O.

Frameworks ask for a model's longest output, which costs hundreds of times more than a typical response. A request
therefore gets the limit that its share of the budget pays for, and is sent again if that limit cuts its response short.
Amounts are in nanodollars. The reasons for the numbers are in docs/design.md, under "Lowered output limits".
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from msgspec.structs import replace

from meshnode.models.limits.request_profile import RequestProfile
from meshnode.models.limits.reservations import Reservations
from meshnode.models.middleware.fair_queue import MAX_INTERACTIVE_REQUESTS

MAX_SENDS = 3  # the last one may use all that is left
SHARES = 48  # a budget is divided for at least this many concurrent requests
GATHER_S = 0.2  # a caller's first large request waits this long to see whether others follow
ADDED_LIMIT = 16_384  # the highest limit given to a request without one; nearly all models accept it
#: The part of a budget's remainder that a lowered request reserves, so that it still fits after waiting for its turn.
USABLE_SHARE = 31 / 32
_FIRST_FLOOR = 2048  # output tokens, until responses show what is needed
_RECENT = 32
_GROWTH = 8  # of the limit after a cut


class Room(NamedTuple):
    """A budget as one node sees it. left: not spent. free: neither spent nor reserved. running: its own requests."""

    account: str
    left: int
    free: int
    running: int

    def share(self, waiting: int) -> int:
        """Return the amount for one of several concurrent requests. The first few get more, in case they stay few."""
        requests = self.running + waiting
        return min(self.free // 4, self.left // min(8 * requests, max(SHARES, 3 * requests // 2)))


class Traffic:
    """What an endpoint knows about one caller's requests.

    waiting: those not admitted yet. was_alone: whether the last one had the budget to itself; None before the first.
    """

    def __init__(self) -> None:
        self.waiting = 0
        self.was_alone: bool | None = None
        self.gathers_until_s: float | None = None
        self.outputs: deque[int] = deque(maxlen=_RECENT)  # tokens per choice

    @property
    def needed(self) -> int:
        """The longest recent output."""
        return max(self.outputs, default=0)

    @property
    def floor(self) -> int:
        """The limit below which a request waits for others instead of risking a cut.

        The shortest responses arrive first, so the initial value gives way only gradually.
        """
        return max(2 * self.needed, _FIRST_FLOOR * (_RECENT - len(self.outputs)) // _RECENT)


class OutputSizing:
    """The output limits of one request's successive sends.

    longest: its own limit per choice, or the estimate if it has none. least: the lowest that its server accepts.
    thinking: the part of a limit that is set aside for reasoning.
    may_share: whether its limit may be lowered for the sake of other requests.
    may_use_rest: whether it may be lowered because the whole remainder would not cover it.
    is_live: somebody may be watching its stream, which a lowered limit would hold back.
    """

    def __init__(
        self,
        profile: RequestProfile,
        reservations: Reservations,
        traffic: Traffic,
        *,
        least: int,
        thinking: int,
        may_share: bool,
        may_use_rest: bool,
        is_live: bool,
    ) -> None:
        self.traffic = traffic
        self.sends = 0
        self.cut_at = 0  # the limit that has cut its last response short
        self.ceiling: int | None = None  # below the limit for which the ledger has just refused it
        self.may_share = may_share
        self.may_use_rest = may_use_rest
        self._profile = profile
        self._reservations = reservations
        self._least = least
        self._thinking = thinking
        self._is_live = is_live

    @property
    def least(self) -> int:
        """The lowest limit that is worth paying for."""
        return max(self._least, self.traffic.needed, 2 * self.cut_at)

    @property
    def may_add(self) -> bool:
        """Whether a request without a limit may be given one, so that it need not wait for others of unknown cost."""
        return self.may_share and not (self._is_live or self.sends)

    def limit(self, rooms: list[Room], longest: int, excess: int) -> int:
        """Return the limit for the next send, at most `longest`. excess: reserved on top of the estimate."""
        reservations, profile = self._reservations, replace(self._profile, max_output=longest)
        worst_case, left = reservations.estimate(profile), min(room.left for room in rooms) - excess
        is_alone = self.traffic.waiting == 1 and all(room.free >= room.left for room in rooms)
        was_alone, self.traffic.was_alone = self.traffic.was_alone, is_alone
        tokens = longest
        if worst_case > left or self.ceiling is not None:
            if not self.may_use_rest:
                return longest
            tokens = min(self.ceiling or longest, reservations.affordable_output(profile, int(left * USABLE_SHARE)))
        is_sharing = self.may_share and self.sends + 1 < MAX_SENDS and not (is_alone and was_alone is not False)
        is_watched = self._is_live and self.traffic.waiting <= MAX_INTERACTIVE_REQUESTS
        if is_sharing and not (is_watched and all(2 * worst_case <= room.free for room in rooms)):
            share = min(room.share(self.traffic.waiting) for room in rooms) - excess
            # Where the prompt is most of the reservation, a still lower limit would gain little.
            share = max(share, 2 * reservations.estimate(replace(profile, max_output=0)))
            floor = max(self.traffic.floor + self._thinking, _GROWTH * self.cut_at)
            tokens = min(tokens, max(floor, reservations.affordable_output(profile, share)))
        return min(longest, max(tokens, self.least))
