"""Drives a ZeroMQ socket from the event loop, without zmq.asyncio.

A ZeroMQ file descriptor is edge-triggered, so its events are re-read after every drain and every batch of sends. One
slow timer per loop catches any missed edge.

A drain yields to the loop after `budget` packets or `budget_s` seconds. A packet limit alone is not enough, because
handling sixty packets can take milliseconds. When an urgent socket has input, the others yield after their current
packet. Both limits apply to each peer, up to `MAX_DRAIN_S` in all: packets from many peers are not one flood, and a
loop iteration for every few of them costs as much as handling them.

ZeroMQ reads a socket's peers round-robin. If two sockets both have input, their rounds are kept in step; otherwise
peers on the less crowded socket would be read more often.
"""

from __future__ import annotations

import asyncio
import select
import time
from collections.abc import Callable
from typing import ClassVar

import zmq
from zmq.backend import Socket, zmq_poll

from channels.timer_alignment import next_aligned_time

SAFETY_S = 0.5
#: Beyond this many urgent descriptors, polling them costs more than prioritization gains.
MAX_URGENT = 64
MAX_DRAIN_S = 0.001
#: Pause after a socket has used its share of loop time; also its burst allowance.
THROTTLE_S = 0.001
_NOBLOCK = int(zmq.NOBLOCK)
# A poll costs a third of a raised `Again`, so poll before the first reads: most wake-ups have one packet.
POLLED_READS = 2
# Bypass pyzmq's wrapper class, whose overhead exceeds the call itself.
receive = Socket.recv


class LoopSocket:
    """Reads a socket from the event loop: `take` gets each first frame, and `drained` runs after each wake-up.

    `drained_one` is called instead when another wake-up is already scheduled for the next loop iteration.
    """

    def __init__(
        self,
        socket: zmq.Socket[bytes],
        loop: asyncio.AbstractEventLoop,
        take: Callable[[bytes], None],
        drained: Callable[[], None],
        *,
        budget: int = 64,
        budget_s: float = 0.001,
        share: float = 1.0,
        urgent: bool = False,
    ) -> None:
        self.socket = socket
        self.loop = loop
        self._take = take
        self.drained = self.drained_one = drained
        self._budget = budget
        self._budget_s = budget_s
        self._max_budgets = round(MAX_DRAIN_S / budget_s) if budget_s else 1
        self._share = share
        self._left_s = THROTTLE_S  # remaining loop time budget
        self._counted_at = 0.0  # when `_left_s` was last brought up to date
        self._again = False
        self._had_input = False
        self._single = True  # the last wake-up brought one packet at most
        self._after_one = False  # this wake-up follows up on a single-packet read
        self.has_sent = False  # set by the owner after a send; it must call `check` soon
        self._closed = False
        self._paired: LoopSocket | None = None
        self._rounds = 0  # rounds read while both sockets had input
        self._in_round: set[bytes] = set()  # peers read in this round
        self._throttle: asyncio.TimerHandle | None = None
        self._wake: Callable[[], None] = self._drain if share >= 1.0 else self._drain_throttled
        # zmq_poll reads the events as getsockopt(EVENTS) does, at a third of what that costs in pyzmq.
        self._items = [(socket, zmq.POLLIN)]
        self.fd: int = socket.FD
        loop.add_reader(self.fd, self._wake)
        watcher = _SocketWatcher.register(self, urgent=urgent)
        self._is_urgent_elsewhere = _never if urgent else watcher.is_urgent
        loop.call_soon(self._wake)

    def pair_with(self, paired: LoopSocket) -> None:
        """Read fairly across the peers of both sockets. Neither may have a `share` below 1."""
        self._paired, paired._paired = paired, self

    def check(self) -> None:
        """Poll for input. Call this after sending, because a send can consume the read notification."""
        if not self._again and not self._closed:  # skip if a wake-up is already scheduled
            self.has_sent = False
            if zmq_poll(self._items, 0):
                self._again = True
                self.loop.call_soon(self._wake)

    def read_now(self, limit: int) -> bool:
        """Read up to `limit` packets, regardless of the budgets, and return whether more are queued.

        Do not call this from `take`.
        """
        for _ in range(limit):
            if self._closed or not zmq_poll(self._items, 0):
                break
            self._take(receive(self.socket, _NOBLOCK))
        if not self._closed:
            self.drained()
            self.check()
        return not self._closed and bool(zmq_poll(self._items, 0))

    def close(self) -> None:
        """Unregister from the event loop. The owner must close the socket."""
        if not self._closed:
            self._closed = True
            self._budget = 0  # stops the current drain if called from `take`
            _SocketWatcher.unregister(self)
            if self._throttle is not None:
                self._throttle.cancel()
            self.loop.remove_reader(self.fd)

    def _drain_throttled(self) -> None:
        if self._closed:
            return
        if self._throttle is not None:
            zmq_poll(self._items, 0)  # clear the descriptor's readiness
        else:
            began = time.monotonic()
            self._left_s = min(THROTTLE_S, self._left_s + (began - self._counted_at) * self._share)
            self._counted_at = began
            self._drain()
            self._left_s -= time.monotonic() - began
            if self._left_s <= 0 and self._budget:
                self._again = True
                self._throttle = self.loop.call_later(max(THROTTLE_S, -self._left_s / self._share), self._unthrottle)

    def _unthrottle(self) -> None:
        self._throttle = None
        self._wake()

    def _yield_to(self, paired: LoopSocket) -> bool:
        """Defer to the next loop iteration if the paired socket is rounds behind. Returns whether it did."""
        if self._rounds <= paired._rounds:
            return False
        zmq_poll(self._items, 0)  # clear the descriptor's readiness
        self._again = True
        self.loop.call_soon(self._wake)
        return True

    def _drain(self) -> None:
        self._again = False
        if self._closed:
            return
        paired = self._paired
        if paired is not None and (not paired._again or paired._after_one):
            paired = None  # the paired socket has no known input
        if paired is not None and self._yield_to(paired):
            return
        after_one, self._after_one = self._after_one, False
        socket, take, clock = self.socket, self._take, time.monotonic
        alone = self._single and not after_one  # recent packets arrived singly
        until = 0.0 if alone else clock() + self._budget_s
        taken, budget = 0, self._budget
        peers: set[bytes] = set()
        while taken < budget:
            # Skip the first poll if the last wake-up had input, as this one probably does too.
            should_poll = taken < POLLED_READS and (taken or after_one or not self._had_input)
            if should_poll and not zmq_poll(self._items, 0):
                self.has_sent = False
                self._had_input = after_one or taken > 0
                self._single = taken <= 1 and not (after_one and taken)
                self.drained()
                return
            try:
                first: bytes = receive(socket, _NOBLOCK)
            except zmq.Again:
                self._had_input = taken > 0
                break
            if paired is not None:
                if first in self._in_round:
                    self._in_round.clear()
                    self._rounds += 1
                self._in_round.add(first)
            take(first)
            if not self._budget:
                return
            taken += 1
            if alone:
                if not self.has_sent:
                    # Let the loop process this packet first. The follow-up poll also catches notifications consumed by
                    # a send.
                    self._again = self._after_one = True
                    self.loop.call_soon(self._wake)
                    self.drained_one()
                    return
                # The response has already been sent.
                alone, until = False, clock() + self._budget_s
                continue
            if first not in peers and len(peers) < self._max_budgets:
                if peers:
                    budget, until = budget + self._budget, until + self._budget_s
                peers.add(first)
            if clock() > until or self._is_urgent_elsewhere():
                break
        self._single = taken <= 1 and not after_one
        self.drained()
        self.check()


def mark_urgent(loop: asyncio.AbstractEventLoop, descriptor: int) -> None:
    """Make bulk sockets yield to input on this descriptor, unless too many are already urgent."""
    if (watcher := _SocketWatcher.of(loop)) is not None and watcher.count < MAX_URGENT:
        watcher.add(descriptor)


def unmark_urgent(loop: asyncio.AbstractEventLoop, descriptor: int) -> None:
    """Remove a descriptor from the urgent set before it is closed."""
    if (watcher := _SocketWatcher.of(loop)) is not None:
        watcher.remove(descriptor)


def _never() -> bool:
    return False


class _SocketWatcher:
    """State shared by the sockets of one loop: a poll of the urgent ones, and one slow timer instead of sixteen."""

    _of: ClassVar[dict[asyncio.AbstractEventLoop, _SocketWatcher]] = {}

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._sockets: dict[LoopSocket, None] = {}
        self._urgent = select.poll()
        self._urgent_fds: set[int] = set()
        self._timer = loop.call_at(next_aligned_time(loop, SAFETY_S), self._poll)

    @classmethod
    def register(cls, socket: LoopSocket, *, urgent: bool) -> _SocketWatcher:
        """Register a socket with its loop's watcher."""
        watcher = cls._of.get(socket.loop)
        if watcher is None:
            watcher = cls._of[socket.loop] = cls(socket.loop)
        watcher._sockets[socket] = None
        if urgent:
            watcher.add(socket.fd)
        return watcher

    @classmethod
    def of(cls, loop: asyncio.AbstractEventLoop) -> _SocketWatcher | None:
        """Return the loop's watcher, or None if it has no sockets."""
        return cls._of.get(loop)

    @property
    def count(self) -> int:
        """The number of urgent descriptors."""
        return len(self._urgent_fds)

    def add(self, descriptor: int) -> None:
        """Mark a descriptor as urgent."""
        self._urgent_fds.add(descriptor)
        self._urgent.register(descriptor, select.POLLIN)

    def remove(self, descriptor: int) -> None:
        """Remove a descriptor from the urgent set, if present."""
        if descriptor in self._urgent_fds:
            self._urgent_fds.remove(descriptor)
            self._urgent.unregister(descriptor)

    @classmethod
    def unregister(cls, socket: LoopSocket) -> None:
        """Unregister a closed socket."""
        watcher = cls._of[socket.loop]
        del watcher._sockets[socket]
        watcher.remove(socket.fd)
        if not watcher._sockets:
            watcher._timer.cancel()
            del cls._of[socket.loop]

    def is_urgent(self) -> bool:
        """Whether any urgent socket has input."""
        return bool(self._urgent_fds) and bool(self._urgent.poll(0))

    def _poll(self) -> None:
        self._timer = self._loop.call_at(next_aligned_time(self._loop, SAFETY_S), self._poll)
        # One combined poll is several times cheaper than one per socket, which matters on an idle node.
        missed = {socket for socket, _ in zmq_poll([(one.socket, zmq.POLLIN) for one in self._sockets], 0)}
        if not missed:
            return
        for one in tuple(self._sockets):
            if one.socket in missed:
                one.check()
