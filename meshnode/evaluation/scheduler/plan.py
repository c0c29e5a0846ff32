"""Assigns examples to nodes. A pure state machine, without I/O or a clock.

Each method takes one event (a new example, a membership change, a call's result, a tick) and returns effects to perform
in order. The executor performs them on a mesh, and the simulation under a virtual clock.

The life cycle of an example:

    add -> waiting -> Send -> in flight -> answered -> Count      its one row
              ^                  |
              +----- retry ------+        its call failed, or its node is gone
                                 +-> late -> a second Send (hedge); the first reply wins

Handling of failed calls (`Failure`):

    REFUSED    the node is overloaded         halve its window and pause it; requeue the example
    UNREACHED  nothing was delivered          back off exponentially; retry elsewhere
    GONE       dead or silent after the send  the same, and count a loss for the example
    INCAPABLE  the node lacks the program     stop using the node
    BROKE      the worker crashed or hung     retry elsewhere; a failed row after `max_attempts`
    REJECTED   the input is invalid           a failed row immediately

A reply can also report a host-specific failure (`failed_on_host`), such as an unknown model or a bad API key. The reply
is stored, the node backs off, and the example is retried elsewhere. If the node has succeeded before, or all nodes have
the same problem, the reply becomes the outcome without retry or backoff. An example that would fail everywhere thus
fails once.

Invariants: an example is counted, failed or dropped exactly once, despite late or duplicate results (`_calls` forgets a
call at its first result, and all of an example's calls when it is done). Only BROKE and REJECTED, which the example
causes, produce a failed row. After `max_losses` lost nodes the evaluation stops instead: the example may be killing
them, but that is too uncertain to score.
"""

from __future__ import annotations

import enum
import heapq
import random
from collections import deque
from dataclasses import dataclass

import msgspec

from meshnode.core.backoff import backoff_delay
from meshnode.errors import MeshError, Unreachable
from meshnode.evaluation.scheduler.effects import Cancel, Count, Effect, Fail, Send, Starved, Stuck
from meshnode.evaluation.scheduler.node_capacity import NodeCapacity, NodePool, choose

SAMPLES = 256  # recent durations across all nodes, used for the hedging threshold


class Failure(enum.Enum):
    """The reason a call got no response; see the table in the module docstring."""

    REFUSED = enum.auto()
    UNREACHED = enum.auto()
    GONE = enum.auto()
    INCAPABLE = enum.auto()
    BROKE = enum.auto()
    REJECTED = enum.auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class SchedulerLimits:
    """A plan's limits and timeouts.

    hedge_factor: a call is late after this multiple of the recent p95 duration; 0 disables hedging.
    hedge_share: the maximum fraction of sends that may be hedges while examples are queued.
    remember_lost: whether to wait for a lost, previously successful node after a host-specific failure.
    """

    tick_s: float = 0.02
    max_attempts: int = 3
    max_losses: int = 10
    starvation_ticks: int = 50
    hedge_factor: float = 2.0
    hedge_share: float = 0.05
    hedge_least_ticks: int = 5
    hedge_samples: int = 8
    remember_lost: bool = True


# A large mesh has tens of thousands of these. They form no cycles, so the garbage collector need not scan them.
class _Example(msgspec.Struct, gc=False):
    index: int
    sends: int = 0
    broke: int = 0
    losses: int = 0
    hedged: bool = False  # an example is hedged at most once
    avoid: frozenset[str] = frozenset()  # nodes it failed at
    calls: tuple[int, ...] = ()  # in flight; more than one only while hedged
    fallback: tuple[int, str] | None = None  # (call, node) of the fallback reply

    def forget(self, call: int) -> None:
        self.calls = () if len(self.calls) == 1 else tuple(other for other in self.calls if other != call)


class _Call(msgspec.Struct, gc=False):
    example: _Example
    node: NodeCapacity
    sent_at: int
    queued: bool  # all of the node's slots were taken when it was sent


class Plan:
    """The scheduling state of one evaluation, with counters for sends, retries and hedges."""

    def __init__(self, limits: SchedulerLimits, rng: random.Random) -> None:
        self._limits = limits
        self._rng = rng
        self._now = 0
        self._nodes: dict[str, NodeCapacity] = {}
        self._open = NodePool()  # those of _nodes that may be given a task now
        self._free = NodePool()  # those of _open with a free slot
        self._blocked: set[str] = set()  # nodes in backoff
        self._fresh: deque[_Example] = deque()
        self._retry_queue: list[tuple[int, _Example]] = []  # heap by index: the oldest first, so rows come in order
        self._calls: dict[int, _Call] = {}  # in the order sent
        self._late: deque[int] = deque()  # calls that wait for room to be hedged
        self._next_call = 0
        self._durations: deque[float] = deque(maxlen=SAMPLES)
        self._good: set[str] = set()  # nodes that have replied successfully
        self._idle_since = 0
        self._is_stopped = False
        self._reason: MeshError = Unreachable("there is no node to run it on")
        self.slots = 0  # total over all current nodes
        self.max_in_flight: int | None = None  # see `row_limit`
        self.sends = 0
        self.retries = 0
        self.hedges = 0
        self.may_hedge = True  # cleared once an example has cost money, which a hedge would spend twice
        self.unwanted = 0  # results of calls that were already cancelled

    @property
    def waiting(self) -> int:
        """The number of queued examples."""
        return len(self._fresh) + len(self._retry_queue)

    @property
    def in_flight(self) -> int:
        """The number of calls without a result."""
        return len(self._calls)

    @property
    def nodes(self) -> frozenset[str]:
        """The nodes seen and not lost."""
        return frozenset(self._nodes)

    def add(self, index: int) -> list[Effect]:
        """Queue an example with a new index."""
        self._fresh.append(_Example(index))
        return self._assign()

    def see(self, name: str, slots: int, busy: int = 0, *, ready: bool = True) -> list[Effect]:
        """Add or update a node. A node that is not ready (suspect) keeps its calls but gets no new ones."""
        node = self._nodes.get(name)
        if node is None:
            node = self._nodes[name] = NodeCapacity(name)
        self.slots -= node.slots
        node.see(slots, busy, ready=ready)
        self.slots += node.slots
        self._refresh(node)
        return self._assign()

    def lose(self, name: str, reason: MeshError) -> list[Effect]:
        """Remove a node that died, left or dropped the program, and reassign its calls."""
        node = self._nodes.pop(name, None)
        if node is None:
            return []
        self.slots -= node.slots
        self._open.update(node, False)
        self._free.update(node, False)
        self._blocked.discard(name)
        if not self._limits.remember_lost:
            self._good.discard(name)
        self._reason = reason
        effects: list[Effect] = []
        for call in [call for call, held in self._calls.items() if held.node is node]:
            example = self._calls.pop(call).example
            example.forget(call)
            effects += [Cancel(call), *self._lost(example, name, reason)]
        return effects + self._assign()

    def answered(
        self, call: int, seconds: float, in_line: int = 1, ran_s: float = 0.0, *, is_typical: bool = True
    ) -> list[Effect]:
        """Handle a reply after `seconds`. in_line, ran_s: its queue position and run time, from `TaskReply`.

        is_typical: its duration says when other calls are late. That of a rejected or cached request does not.
        """
        if (held := self._ended(call)) is None:
            return []
        example, node = held.example, held.node
        node.answered(seconds, in_line, ran_s, queued=held.queued)
        self._good.add(node.name)
        self._refresh(node)
        if is_typical:
            self._durations.append(seconds)
        cancelled = self._drop_calls(example) if example.calls else ()
        return [*cancelled, Count(call, example.index, node.name), *self._assign()]

    def failed_on_host(self, call: int, *, place: str = "", pause_ticks: int = 0) -> list[Effect]:
        """Handle a reply with a host-specific failure.

        place: the failed endpoint's fingerprint, if known. pause_ticks: the backoff before retrying on the same node; 0
        for never.
        """
        if (held := self._ended(call)) is None:
            return []
        example, node = held.example, held.node
        node.lacking, node.place = True, place or node.place
        example.fallback = call, node.name
        again = pause_ticks > 0 and bool(self._good) and example.sends < self._limits.max_attempts
        if again:
            node.refused(self._now, backoff_delay(pause_ticks, 1024 * pause_ticks, doublings=example.sends - 1))
        else:
            example.avoid |= {node.name}
            if self._has_untried_node(example):
                node.failed(self._now)
        self._refresh(node)
        self._wait(example)
        return self._settle() + self._assign()

    def failed(self, call: int, failure: Failure, reason: MeshError, *, retry_after_ticks: int = 0) -> list[Effect]:
        """Handle a call that ended without a reply."""
        if (held := self._ended(call)) is None:
            return []
        example, node = held.example, held.node
        self._reason = reason
        effects: list[Effect] = []
        match failure:
            case Failure.REFUSED:
                node.refused(self._now, retry_after_ticks)
                self._wait(example)
            case Failure.UNREACHED:
                node.failed(self._now)
                example.avoid |= {node.name}
                self._wait(example)
            case Failure.GONE:
                node.failed(self._now)
                effects += self._lost(example, node.name, reason)
            case Failure.INCAPABLE:
                node.incapable = reason
                self._wait(example)
            case Failure.BROKE:
                example.broke += 1
                example.avoid |= {node.name}
                if example.broke < self._limits.max_attempts:
                    self._wait(example)
                else:
                    effects += [*self._drop_calls(example), Fail(example.index, node.name, example.broke, reason)]
            case Failure.REJECTED:
                effects += [*self._drop_calls(example), Fail(example.index, node.name, example.sends, reason)]
        self._refresh(node)
        return effects + self._assign()

    def drop(self, index: int) -> list[Effect]:
        """Cancel an example, unless it is already done."""
        self._fresh = deque(example for example in self._fresh if example.index != index)
        self._retry_queue = [waiting for waiting in self._retry_queue if waiting[0] != index]
        heapq.heapify(self._retry_queue)
        effects: list[Effect] = []
        for call in [call for call, held in self._calls.items() if held.example.index == index]:
            node = self._calls.pop(call).node
            node.held -= 1
            self._refresh(node)
            effects.append(Cancel(call))
        return effects + self._assign()

    def take_unsent(self) -> list[int]:
        """Remove and return the examples that have never been sent."""
        unsent, self._fresh = self._fresh, deque()
        return [example.index for example in unsent]

    def start_over(self) -> list[int]:
        """Remove and return all queued examples, and give the nodes that could not run the program another chance."""
        queued, self._retry_queue = self._retry_queue, []
        for node in self._nodes.values():
            node.incapable = None
            self._refresh(node)
        return [*sorted(index for index, _ in queued), *self.take_unsent()]

    def stop(self) -> None:
        """Stop assigning work. In-flight calls may still finish."""
        self._is_stopped = True

    def tick(self) -> list[Effect]:
        """Advance time by one tick."""
        self._now += 1
        if self._is_stopped:
            return []
        for name in [name for name in self._blocked if self._now >= self._nodes[name].blocked_until]:
            self._refresh(self._nodes[name])
        self._find_late()
        return self._settle() + self._assign() + self._starve()

    def crowded(self) -> list[str]:
        """Return the eligible nodes if other callers' tasks fill all of them, otherwise an empty list."""
        able = [node for node in self._nodes.values() if node.able]
        return [] if any(node.busy - node.held < node.slots for node in able) else [node.name for node in able]

    def statistics(self) -> dict[str, dict[str, float]]:
        """Per node: calls held, window, slots, mean latency in seconds (0 if unknown), failures in a row."""
        return {
            node.name: {
                "held": node.held,
                "window": node.window,
                "slots": node.slots,
                "latency_s": node.latency_s or 0.0,
                "failures": node.failures,
            }
            for node in self._nodes.values()
        }

    # -- helpers --

    def _refresh(self, node: NodeCapacity) -> None:
        """Update `_open`, `_free` and `_blocked` after any change to a node."""
        is_open = node.open(self._now)
        self._open.update(node, is_open)
        self._free.update(node, is_open and node.held < node.slots)
        if self._now < node.blocked_until:
            self._blocked.add(node.name)
        elif self._blocked:
            self._blocked.discard(node.name)

    def _ended(self, call: int) -> _Call | None:
        """Remove and return a finished call, or None if it was already cancelled."""
        held = self._calls.pop(call, None)
        if held is None:
            self.unwanted += 1
            return None
        held.node.held -= 1
        held.example.forget(call)
        return held

    def _lost(self, example: _Example, node: str, reason: MeshError) -> list[Effect]:
        """Requeue an example whose node was lost, or report it as stuck. It may already have run."""
        example.avoid |= {node}
        example.losses += 1
        if example.losses >= self._limits.max_losses:
            return [Stuck(example.index, example.losses, reason)]
        self._wait(example)
        return []

    def _wait(self, example: _Example) -> None:
        """Requeue an example, unless a hedge of it is still in flight."""
        if not example.calls:
            heapq.heappush(self._retry_queue, (example.index, example))

    def _has_untried_node(self, example: _Example) -> bool:
        """Return whether an untried node might succeed after a host-specific failure."""
        endpoints = {self._nodes[name].place for name in example.avoid & self._nodes.keys()} - {""}
        others = [node for node in self._nodes.values() if node.able and node.name not in example.avoid]
        if any(not node.lacking and node.place not in endpoints for node in others):
            return True
        return bool(self._good) and not self._good & example.avoid

    def _settle(self) -> list[Effect]:
        """Accept the fallback reply of each example for which no node can do better."""
        effects: list[Effect] = []
        waiting: list[tuple[int, _Example]] = []
        for index, example in self._retry_queue:
            if example.fallback is None or not example.avoid or self._has_untried_node(example):
                waiting.append((index, example))
                continue
            call, node = example.fallback
            effects.append(Count(call, index, node))
            for name in example.avoid & self._good & self._nodes.keys():
                self._nodes[name].clear_backoff(self._now)
                self._refresh(self._nodes[name])
        if effects:
            heapq.heapify(waiting)
            self._retry_queue = waiting
        return effects

    def _drop_calls(self, example: _Example) -> list[Effect]:
        """Cancel a finished example's remaining calls."""
        effects: list[Effect] = []
        for call in example.calls:
            held = self._calls.pop(call)
            held.node.held -= 1
            held.node.overtaken((self._now - held.sent_at) * self._limits.tick_s)
            self._refresh(held.node)
            effects.append(Cancel(call))
        example.calls = ()
        return effects

    def _assign(self) -> list[Effect]:
        if self._is_stopped or not self._open.nodes:
            return []
        effects = self._hedge() if self._late else []
        if self._retry_queue:
            effects += self._retry()
        while self._fresh and self._open.nodes and self._may_send():
            if (node := choose(self._with_room(), self._rng)) is None:
                break
            effects.append(self._send(self._fresh.popleft(), node))
        return effects

    def _retry(self) -> list[Effect]:
        effects: list[Effect] = []
        skipped: list[tuple[int, _Example]] = []
        while self._retry_queue and self._open.nodes and self._may_send():
            index, example = heapq.heappop(self._retry_queue)
            node = self._choose(example)
            if node is None:
                skipped.append((index, example))
            else:
                self.retries += 1
                effects.append(self._send(example, node))
        for waiting in skipped:
            heapq.heappush(self._retry_queue, waiting)
        return effects

    def _may_send(self) -> bool:
        return self.max_in_flight is None or len(self._calls) < self.max_in_flight

    def _with_room(self) -> list[NodeCapacity]:
        """Return the nodes that can take a task.

        A node may get more tasks than it has slots only while enough examples are queued to refill every slot.

        Near the end, a task queued on one node could miss a slot that is about to free up on another.
        """
        return (self._open if self.waiting >= self.slots else self._free).nodes

    def _choose(self, example: _Example) -> NodeCapacity | None:
        """Pick a node where the example has not failed, or any node if it failed everywhere. None means wait."""
        room = self._with_room()
        others = [node for node in room if node.name not in example.avoid]
        if others:
            return choose(others, self._rng)
        # After a host-specific failure, also wait for nodes in backoff, since the same host would fail again.
        has_fallback = example.fallback is not None
        if any(
            (node.able if has_fallback else node.usable(self._now)) and node.name not in example.avoid
            for node in self._nodes.values()
        ):
            return None
        return choose(room, self._rng)

    def _send(self, example: _Example, node: NodeCapacity) -> Send:
        call, self._next_call = self._next_call, self._next_call + 1
        example.sends += 1
        example.calls += (call,)
        self._calls[call] = _Call(example, node, self._now, node.held >= node.slots)
        node.held += 1
        self._refresh(node)
        self.sends += 1
        return Send(call, example.index, node.name, example.sends)

    def _find_late(self) -> None:
        """Queue late calls for hedging. Hedges take priority over new examples, so their share is capped."""
        limits = self._limits
        if (
            not (limits.hedge_factor and self.may_hedge)
            or len(self._durations) < limits.hedge_samples
            or self.max_in_flight is not None
        ):
            return  # under a limit, a hedge would only join the same queue
        p95_s = sorted(self._durations)[int(0.95 * (len(self._durations) - 1))]
        late_after = max(limits.hedge_least_ticks, int(limits.hedge_factor * p95_s / limits.tick_s))
        for call, held in self._calls.items():
            if held.sent_at > self._now - late_after:
                break  # calls are in the order sent: all that follow are more recent
            if held.example.hedged:
                continue
            if self.waiting and self.hedges + len(self._late) + 1 > limits.hedge_share * self.sends:
                break
            held.example.hedged = True
            self._late.append(call)

    def _hedge(self) -> list[Effect]:
        """Hedge slow calls: resend each to another node with spare capacity."""
        effects: list[Effect] = []
        for call in list(self._late):
            held = self._calls.get(call)
            if held is not None:
                avoid = held.example.avoid | {held.node.name}
                node = choose([node for node in self._open.nodes if node.name not in avoid], self._rng)
                if node is None:
                    continue
                self.hedges += 1
                effects.append(self._send(held.example, node))
            self._late.remove(call)
        return effects

    def _starve(self) -> list[Effect]:
        if self._calls or self._open.nodes or not self.waiting:
            self._idle_since = self._now
            return []
        # Waiting only helps if a node may recover: one that is suspect or in backoff.
        refusals = [node.incapable for node in self._nodes.values() if node.incapable is not None]
        hopeless = bool(refusals) and len(refusals) == len(self._nodes)
        if self._now - self._idle_since < self._limits.starvation_ticks and not hopeless:
            return []
        self._idle_since = self._now
        return [Starved(refusals[0] if hopeless else self._reason, hopeless)]
