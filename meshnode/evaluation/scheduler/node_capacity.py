"""Per-node congestion window and backoff. Pure: time is the plan's tick, and the RNG is passed in.

`window` limits a node's in-flight tasks to between 1 and `full` (its slots plus `extra`). It grows by one per response,
halves on overload and resets to one on failure. This is TCP's AIMD (Jacobson 1988), so independent coordinators can
share a mesh.

`extra` hides network latency. It grows whenever a task that was expected to queue finds a free slot, up to the
bandwidth-delay product at the minimum round-trip time (BBR, Cardwell 2016). Nodes therefore get work by speed, not
distance, and no queue builds up when the coordinator is the bottleneck.

A failed node backs off exponentially, then gets one task as a probe.
"""

from __future__ import annotations

import random
from collections.abc import Sequence

from meshnode.core.backoff import backoff_delay
from meshnode.errors import MeshError

LATENCY_WEIGHT = 0.2  # of the newest sample in the moving average
FIRST_BLOCK_TICKS = 5
LONGEST_BLOCK_TICKS = 500


class NodeCapacity:
    """One node's scheduling state. `held` counts our in-flight calls; `busy` is its reported total from all callers."""

    __slots__ = (
        "blocked_until",
        "busy",
        "extra",
        "failures",
        "full",
        "has_refused",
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
        self.way_s = float("inf")  # minimum round-trip time
        self.has_refused = False
        self.busy = 0
        self.held = 0  # invariant: the number of live calls whose node is this one
        self.window = 0  # invariant: 1 <= window <= full, once seen
        self.ready = False  # gossip believes it alive
        self.present = False  # eligible: it is known, alive or suspect, and has the program
        self.incapable: MeshError | None = None  # why it cannot run the program; reset only when it rejoins
        self.blocked_until = 0
        self.failures = 0  # consecutive
        self.latency_s: float | None = None
        self.lacking = False  # had a host-specific failure and no success since
        self.place = ""  # model endpoint fingerprint; nodes that share it fail alike

    def see(self, slots: int, busy: int, *, ready: bool) -> None:
        """Update the node from membership data."""
        if slots != self.slots or not self.extra:
            self.extra = _fewest_extra(slots)
        full = slots + self.extra
        # The window starts full, and added slots are usable immediately.
        self.window = max(1, min(full, self.window + full - self.full if self.full else full))
        self.slots, self.full, self.busy = slots, full, busy
        self.ready, self.present = ready, True

    def usable(self, now: int) -> bool:
        """Return whether the node is eligible and not in backoff, regardless of its window."""
        return self.able and now >= self.blocked_until

    @property
    def able(self) -> bool:
        """Whether the node is eligible, ignoring backoff."""
        return self.ready and self.present and self.incapable is None

    def open(self, now: int) -> bool:
        """Return whether the node can take a task now."""
        return self.held < self.window and now >= self.blocked_until and self.able

    def answered(self, seconds: float, in_line: int = 1, ran_s: float = 0.0, *, queued: bool = False) -> None:
        """Record a completed task, successful or not.

        queued: whether it was expected to queue. in_line, ran_s: its queue position and run time, from `TaskReply`.
        """
        if in_line == 0 and seconds - ran_s < self.way_s:
            self.way_s = seconds - ran_s
        if queued and in_line == 0:
            in_transit = int(self.slots * self.way_s / max(ran_s, 0.001)) + 1
            most = _fewest_extra(self.slots) + min(in_transit, _most_extra(self.slots))
            most = min(most, _most_extra(self.slots)) if self.has_refused else most
            self.extra = max(self.extra, min(most, self.extra + 1))
        elif in_line > self.slots:
            self.extra = max(_fewest_extra(self.slots), self.extra - 1)
        self.full = self.slots + self.extra
        self.lacking = False
        self.failures = 0
        self.window = self.window + 1 if self.window < self.full else self.full
        self.observe(seconds)

    def observe(self, seconds: float) -> None:
        """Add a latency sample."""
        known = self.latency_s
        self.latency_s = seconds if known is None else known + LATENCY_WEIGHT * (seconds - known)

    def overtaken(self, seconds: float) -> None:
        """Halve the window after losing to a hedge. The elapsed time is a lower bound on latency."""
        self.window = max(1, self.window // 2)
        self.observe(seconds)

    def refused(self, now: int, ticks: int) -> None:
        """Halve the window and `extra`, and pause for `ticks` after an overload response."""
        self.has_refused = True  # from now on `extra` fits its queue, which very short tasks would overflow again
        # A slow first connection inflates `extra`. Left above the node's queue length, it would overload it repeatedly.
        self.extra = max(_fewest_extra(self.slots), self.extra // 2)
        self.full = self.slots + self.extra
        self.window = max(1, min(self.window, self.held) // 2)
        self.blocked_until = max(self.blocked_until, now + max(1, ticks))

    def failed(self, now: int) -> None:
        """Reset the window and back off exponentially.

        Simultaneous failures, as when a link breaks, count once.
        """
        if now < self.blocked_until:
            return
        self.blocked_until = now + backoff_delay(FIRST_BLOCK_TICKS, LONGEST_BLOCK_TICKS, doublings=self.failures)
        self.failures += 1
        self.window = 1

    def clear_backoff(self, now: int) -> None:
        """Clear the backoff, because the failure turned out to be the example's fault."""
        self.lacking = False
        self.failures = 0
        self.blocked_until = now
        self.window = max(self.window, min(self.full, self.slots))

    def cost(self) -> float:
        """Estimate the time for one more task. An untried node costs almost nothing, so it gets tried."""
        load = ((self.held if self.held > self.busy else self.busy) + 1) / (self.slots or 1)
        return (self.latency_s or 0.0) * (load if load > 1.0 else 1.0) + 1e-6 * load


class NodePool:
    """A set of nodes with constant-time updates. `nodes` lists them, for drawing at random."""

    def __init__(self) -> None:
        self.nodes: list[NodeCapacity] = []
        self._positions: dict[NodeCapacity, int] = {}

    def update(self, node: NodeCapacity, belongs: bool) -> None:
        """Add the node if it belongs, and otherwise remove it."""
        if belongs == (node in self._positions):
            return
        if belongs:
            self._positions[node] = len(self.nodes)
            self.nodes.append(node)
            return
        position, last = self._positions.pop(node), self.nodes.pop()
        if last is not node:
            self.nodes[position], self._positions[last] = last, position


def _fewest_extra(slots: int) -> int:
    return max(1, slots // 4)


def _most_extra(slots: int) -> int:
    """Return the queue length at which a node rejects tasks."""
    return max(8, slots)


def choose(candidates: Sequence[NodeCapacity], rng: random.Random) -> NodeCapacity | None:
    """Pick the cheaper of two random nodes (Mitzenmacher 2001), which is near optimal and avoids herding."""
    if (count := len(candidates)) < 2:
        return candidates[0] if candidates else None
    position, distance = divmod(int(rng.random() * count * (count - 1)), count - 1)  # `sample` is ten times slower
    first, second = candidates[position], candidates[position - 1 - distance]
    return first if first.cost() <= second.cost() else second
