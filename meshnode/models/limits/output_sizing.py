"""Decides whether a request keeps its output limit, and otherwise which lower one fits into its budgets. No I/O.

Frameworks ask for a model's longest output, which costs hundreds of times more than a typical response. If such worst
cases do not fit into a budget, a request gets the limit that its share pays for.
Amounts are in nanodollars.

Lowering is the last resort, because a cut response is paid for in vain, and a stream must be held back. A request keeps
its limit in these cases, where each node that uses the budget is assumed to have as many requests as this one:

    it needs at most 1/8 of what is left, and all reservations stay below half   enough remains for later requests
    all running and waiting worst cases fit into 80 % of what is left            a caller's first waits 0.2 s for more
    it runs alone, and fits                                                      nothing else needs the budget

Otherwise the unreserved part is divided among the requests that are expected, given n concurrent ones:

    n          expected   reason
    up to 6    8n         they may be the start of a burst, or a few long answers
    up to 32   48         under 20 times the cost, 32 fit, and each can be 13 times longer than the average
    more       1.5n       they all fit

Other nodes may be ahead of this one, so their leases count as expected requests that already have their shares. A lease
may also be for a few large requests, so a third of the expected ones always count as still to come.

A request waits instead of going below twice the longest recent response, or below the cost of its prompt's reservation.
After a cut, it gets at least eight times as much.

Before any response, an ample budget with short answers looks like a tight one with long answers, which could lose two
thirds of its money to cuts. So the first requests get at least 2,048 tokens, which costs the ample budget only time.
That minimum falls to zero over the first 32 responses.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import NamedTuple

from msgspec.structs import replace

from meshnode.models.limits.request_profile import RequestProfile
from meshnode.models.limits.reservations import Reservations
from meshnode.models.request_types import Usage

MAX_SENDS = 3  # the last one may use all that is left
SHARES = 48  # a budget is divided for at least this many concurrent requests
FIRST_GATHER_S = 0.2  # a caller's first large request waits this long to see whether others follow
NEXT_GATHER_S = 0.02  # for a later burst, whose connections are already open
#: The part of a budget's remainder that a lowered request reserves, so that it still fits after waiting for its turn.
USABLE_SHARE = 31 / 32
_UNCHANGED_SHARE = 0.8  # the rest is left to requests that have not arrived yet
_FIRST_FLOOR = 2048  # output tokens, until responses show what is needed
_RECENT = 32
_ENGLISH_TOKENS_PER_BYTE = 0.25
_GROWTH = 8  # of the limit after a cut


class Room(NamedTuple):
    """A budget as one node sees it.

    left: neither spent nor leased to a silent node. free: the part of that which is not reserved or leased elsewhere.
    reserved, running: of this node's requests. nodes: how many are using the budget, this one included.
    """

    account: str
    left: int
    free: int
    reserved: int
    running: int
    nodes: int

    def is_ample_for(self, worst_case: int) -> bool:
        """Return whether a request leaves enough for any that may follow: half of what is left, with it reserved."""
        return worst_case * max(8, 2 * self.nodes) <= self.left <= 2 * (self.free - worst_case)

    def fits(self, unreserved: int) -> bool:
        """Return whether all known requests fit unchanged, also if the other nodes have as many."""
        total = max(self.left - self.free + unreserved, self.nodes * (self.reserved + unreserved))
        return total <= _UNCHANGED_SHARE * self.left

    def share(self, waiting: int) -> int:
        """Return the amount for one of several concurrent requests. The first few get more, in case they stay few."""
        requests = (self.running + waiting) * self.nodes
        expected = min(8 * requests, max(SHARES, 3 * requests // 2))
        leased_elsewhere = self.left - self.free - self.reserved
        covered = self.running + leased_elsewhere * expected // max(1, self.left)
        covered = min(covered, 2 * expected // 3 - waiting)
        return self.free // (expected - max(covered, self.running * self.nodes))


class Traffic:
    """An endpoint's record of one caller's requests.

    waiting: those that are being sized or wait for quota. unreserved: their worst cases, plus the amounts by which
    those in flight were lowered. gather_s: how long the first request of the next burst waits for the others.
    tokens_per_byte: of its last long prompt that had only text. Other callers' prompts may be much denser.
    """

    def __init__(self) -> None:
        self.waiting = 0
        self.unreserved = 0
        self.gather_s = FIRST_GATHER_S
        self.outputs: deque[int] = deque(maxlen=_RECENT)  # tokens per choice
        self.tokens_per_byte = _ENGLISH_TOKENS_PER_BYTE

    def learn(self, profile: RequestProfile, usage: Usage) -> None:
        """Record the usage that a server has reported."""
        self.outputs.append(usage.completion // profile.choices)
        is_only_text = not (profile.media_tokens or profile.has_hidden_input or profile.previous_response)
        if profile.has_long_text and is_only_text and usage.prompt:
            self.tokens_per_byte = usage.prompt / profile.text_bytes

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


@dataclass
class OutputSizing:
    """The output limits of one request's successive sends."""

    reservations: Reservations
    traffic: Traffic
    accepted: int  # the lowest limit that its server accepts
    thinking: int  # the part of a limit that is set aside for reasoning
    may_share: bool  # it may be lowered to make room for other requests
    may_use_rest: bool  # it may be lowered because all that is left would not cover it
    is_shared: bool = False  # its current limit makes room for others, so a higher one is possible
    ceiling: int | None = None  # below the limit for which the ledger has just refused it
    cuts: int = 0
    cut_at: int = 0  # the limit that has cut its last response short
    discarded: int = 0  # the cost of the responses that were cut short

    @property
    def least(self) -> int:
        """The lowest limit that is worth paying for."""
        return max(self.accepted, self.traffic.needed, 2 * self.cut_at)

    def limit(self, asked: RequestProfile, rooms: list[Room], longest: int, excess: int) -> int:
        """Return the limit for the next send.

        longest: its own limit per choice, or the estimate if it has none. excess: reserved on top of the estimate.
        """
        profile = replace(asked, max_output=longest)
        worst_case = self.reservations.estimate(profile) + excess
        left = min(room.left for room in rooms)
        highest = longest
        if worst_case > left or self.ceiling is not None:
            if not self.may_use_rest:
                return longest
            rest = self.reservations.affordable_output(profile, int((left - excess) * USABLE_SHARE))
            highest = min(longest, max(self.least, min(self.ceiling or rest, rest)))
        crowded = [room for room in rooms if self._is_crowded(room, worst_case)]
        tokens = highest
        is_estimated = profile.text_tokens is not None  # it reserves half of the budget at any output limit
        if self.may_share and crowded and not is_estimated:
            self.traffic.gather_s = NEXT_GATHER_S
            tokens = min(highest, self._shared_limit(profile, crowded, excess))
        self.is_shared = tokens < highest
        return tokens

    def note_cut(self, tokens: int, total_cost: int) -> None:
        """Record that a limit has cut the response short. total_cost: that of all its sends so far."""
        self.cuts += 1
        self.cut_at = tokens
        self.discarded = max(self.discarded, total_cost)
        self.ceiling = None
        self.may_share &= self.cuts + 1 < MAX_SENDS

    def note_refusal(self) -> None:
        """Record that the server has refused the changed request, which is therefore not changed again."""
        self.may_share = False
        self.may_use_rest = False

    def _is_crowded(self, room: Room, worst_case: int) -> bool:
        is_alone = self.traffic.waiting == room.nodes == 1 and room.free >= room.left
        return not (is_alone or room.is_ample_for(worst_case) or room.fits(self.traffic.unreserved))

    def _shared_limit(self, profile: RequestProfile, rooms: list[Room], excess: int) -> int:
        share = min(room.share(self.traffic.waiting) for room in rooms) - excess
        # Where the prompt is most of the reservation, a still lower limit would gain little.
        share = max(share, 2 * self.reservations.estimate(replace(profile, max_output=0)))
        floor = max(self.least, self.traffic.floor + self.thinking, _GROWTH * self.cut_at)
        return max(floor, self.reservations.affordable_output(profile, share))
