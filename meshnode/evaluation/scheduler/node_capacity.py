"""What the plan knows of one node: how much it may be given now, and how long it is left alone after a failure.

Pure: time is the plan's tick, chance comes in as an argument.

`window` is how many tasks we let a node hold, between 1 and `full`, its slots and some more that hide the way there and
back. It grows by one with each answer, is halved by a refusal and falls to one by a failure: additive increase,
multiplicative decrease, as TCP does (Jacobson 1988), so several coordinators share a mesh without knowing each other.
`extra` is how many more: a few at first, and one more whenever a task that was to wait behind others found a free slot,
up to what runs there in the time of one way, the shortest seen (the bandwidth-delay product; BBR, Cardwell 2016). So a
node gets work by its own speed, not by how near it is; and where this process is what is slow, no queue grows.
A node that failed is blocked for a time that doubles with each further failure; the one task it then gets is the probe.
"""

from __future__ import annotations

import random
from collections.abc import Sequence

from meshnode.errors import MeshError

LATENCY_WEIGHT = 0.2  # of the newest sample in the moving average
FIRST_BLOCK_TICKS = 5
LONGEST_BLOCK_TICKS = 500


class Capacity:
    """One node. `held` counts our calls it holds; `busy` is all the tasks it says it runs, whoever sent them."""

    __slots__ = (
        "blocked_until",
        "busy",
        "extra",
        "failures",
        "full",
        "held",
        "incapable",
        "lacking",
        "latency_s",
        "name",
        "place",
        "present",
        "ready",
        "slots",
        "way_s",
        "window",
    )

    def __init__(self, name: str) -> None:
        self.name = name
        self.slots = 0
        self.full = 0
        self.extra = 0  # full - slots
        self.way_s = float("inf")  # there and back; the shortest seen
        self.busy = 0
        self.held = 0  # invariant: the number of live calls whose node is this one
        self.window = 0  # invariant: 1 <= window <= full, once seen
        self.ready = False  # gossip believes it alive
        self.present = False  # a candidate at all: known, alive or suspect, has the program
        self.incapable: MeshError | None = None  # why it can't run this program; asked again only when it is seen anew
        self.blocked_until = 0
        self.failures = 0  # in a row
        self.latency_s: float | None = None
        self.lacking = False  # its last run failed for want of something there, and none has succeeded since
        self.place = ""  # what its runs ask, if it said so: two nodes of one place fail alike

    def see(self, slots: int, busy: int, *, ready: bool) -> None:
        """Take what membership says of it."""
        if slots != self.slots or not self.extra:
            self.extra = _fewest_extra(slots)
        full = slots + self.extra
        # A node starts with all its slots; one that grew is trusted with the new ones at once, too.
        self.window = max(1, min(full, self.window + full - self.full if self.full else full))
        self.slots, self.full, self.busy = slots, full, busy
        self.ready, self.present = ready, True

    def usable(self, now: int) -> bool:
        """Whether it may be given work at all, room or not."""
        return self.able and now >= self.blocked_until

    @property
    def able(self) -> bool:
        """Whether it may be given work, now or after its rest."""
        return self.ready and self.present and self.incapable is None

    def open(self, now: int) -> bool:
        """Whether it may be given a task now."""
        return self.held < self.window and self.usable(now)

    def answered(self, seconds: float, in_line: int = 1, ran_s: float = 0.0, *, queued: bool = False) -> None:
        """It ran a task to an end, good or bad. queued: the task was to wait there, behind others of ours.

        in_line: at which place it did wait, and ran_s: how long it ran, as `TaskReply` tells.
        """
        if in_line == 0:
            self.way_s = min(self.way_s, seconds - ran_s)
        if queued and in_line == 0:
            on_the_way = int(self.slots * self.way_s / max(ran_s, 0.001)) + 1
            most = _fewest_extra(self.slots) + min(on_the_way, _most_extra(self.slots))
            self.extra = max(self.extra, min(most, self.extra + 1))
        elif in_line > self.slots:
            self.extra = max(_fewest_extra(self.slots), self.extra - 1)
        self.full = self.slots + self.extra
        self.lacking = False
        self.failures = 0
        self.window = min(self.full, self.window + 1)
        self.observe(seconds)

    def observe(self, seconds: float) -> None:
        """Take one more sample of how long it takes."""
        known = self.latency_s
        self.latency_s = seconds if known is None else known + LATENCY_WEIGHT * (seconds - known)

    def overtaken(self, seconds: float) -> None:
        """Another node answered first. It is slow or silent: what it took so far is the least it takes."""
        self.window = max(1, self.window // 2)
        self.observe(seconds)

    def refused(self, now: int, ticks: int) -> None:
        """It is full: fewer at once, and none for `ticks`."""
        self.window = max(1, min(self.window, self.held) // 2)
        self.blocked_until = max(self.blocked_until, now + max(1, ticks))

    def failed(self, now: int) -> None:
        """It did not do what it took on: leave it alone, each time for twice as long.

        Calls that fail together, as all do when a link breaks, are one failure.
        """
        if now < self.blocked_until:
            return
        self.blocked_until = now + min(LONGEST_BLOCK_TICKS, FIRST_BLOCK_TICKS << min(self.failures, 10))
        self.failures += 1
        self.window = 1

    def absolved(self, now: int) -> None:
        """What it failed with was the example's own: it was not lacking, and need not rest."""
        self.lacking = False
        self.failures = 0
        self.blocked_until = now
        self.window = max(self.window, min(self.full, self.slots))

    def cost(self) -> float:
        """About how long one more task takes here; an untried node costs nothing, so it is tried."""
        load = max(self.held, self.busy) + 1
        return (self.latency_s or 0.0) * max(1.0, load / max(1, self.slots)) + 1e-6 * load / max(1, self.slots)


def _fewest_extra(slots: int) -> int:
    return max(1, slots // 4)


def _most_extra(slots: int) -> int:
    """As many as a node lets wait before it refuses."""
    return max(8, slots)


def choose(candidates: Sequence[Capacity], rng: random.Random) -> Capacity | None:
    """The better of two drawn at random (Mitzenmacher 2001): near the best choice, without a herd running to it."""
    if len(candidates) < 2:
        return candidates[0] if candidates else None
    first, second = rng.sample(candidates, 2)
    return first if first.cost() <= second.cost() else second
