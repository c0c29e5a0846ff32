"""One ZeroMQ socket on the event loop, without zmq.asyncio.

A ZeroMQ socket's file descriptor is edge-triggered: it signals that *something* happened inside, once. So after every
drain and every round of sends its events are read again, and a slow timer, one for all sockets of a loop, looks in
case a signal was missed all the same. A drain is bounded in packets and in time: a flooded socket gives the loop back
after `budget` packets, or the first one that ends after `budget_s`, and queues itself behind what waits. Packets alone
are no bound: what a handler does with sixty of them may take milliseconds, in which no other socket of the node would
be looked at. And where something comes in for an urgent socket, all others give the loop back after the packet they are
at.

ZeroMQ reads from all peers of a socket in rounds, one packet of each that has any. Where peers are spread over two
sockets, and packets wait at both, neither may be rounds ahead: or the few of one would be read more often than the many
of the other.
"""

from __future__ import annotations

import asyncio
import select
import time
from collections.abc import Callable
from typing import ClassVar

import zmq
from zmq.backend import Socket, zmq_poll

from channels.timer_alignment import next_beat

SAFETY_S = 0.5
#: Of more descriptors, to ask whether something came in costs more than bulk's giving way gains.
MOST_URGENT = 64
#: A socket that has had its share of the loop's time rests for so long; it can save up as much for a burst.
REST_S = 0.001
_NOBLOCK = int(zmq.NOBLOCK)
# Asking costs a third of an `Again` that is raised, so it pays for the first packets of a wake-up; most have one.
ASK_FIRST = 2
# pyzmq's socket without the conveniences of its outer class, which cost more than the call itself.
receive = Socket.recv


class LoopSocket:
    """Drives a socket by the loop's reader: `take` gets each first frame, `drained` is called after each wake-up.

    Where `drained_one` is set to something else, that is called instead if `drained` will be, too, in the loop's next
    turn, whatever comes in.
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
        self._share = share
        self._left_s = REST_S  # of the loop's time
        self._counted_at = 0.0  # when `_left_s` was last brought up to date
        self._again = False
        self._fruitful = False
        self._single = True  # the last wake-up brought one packet at most
        self._after_one = False  # this wake-up looks for what came with the packet of the last one
        self.has_sent = False  # since the events were last read: its owner says so, and calls `check` soon
        self._closed = False
        self._beside: LoopSocket | None = None
        self._rounds = 0  # while packets waited at both sockets
        self._in_round: set[bytes] = set()  # whose packet was taken
        self._rest: asyncio.TimerHandle | None = None
        self._wake: Callable[[], None] = self._drain if share >= 1.0 else self._drain_its_share
        # zmq_poll reads the events as getsockopt(EVENTS) does, at a third of what that costs in pyzmq.
        self._items = [(socket, zmq.POLLIN)]
        self.fd: int = socket.FD
        loop.add_reader(self.fd, self._wake)
        look = _Look.after(self, urgent=urgent)
        self._is_urgent_elsewhere = _never if urgent else look.is_urgent
        loop.call_soon(self._wake)

    def keep_step_with(self, beside: LoopSocket) -> None:
        """Read from the peers of both sockets alike. Neither may have a `share` below 1."""
        self._beside, beside._beside = beside, self

    def check(self) -> None:
        """Read the events again: to be called after sending, for a send may swallow the signal of an arrival."""
        if not self._again and not self._closed:  # else somebody looks soon
            self.has_sent = False
            if zmq_poll(self._items, 0):
                self._again = True
                self.loop.call_soon(self._wake)

    def close(self) -> None:
        """Leave the loop; the socket itself stays its owner's to close."""
        if not self._closed:
            self._closed = True
            self._budget = 0  # what `take` has closed takes no more
            _Look.no_more_after(self)
            if self._rest is not None:
                self._rest.cancel()
            self.loop.remove_reader(self.fd)

    def _drain_its_share(self) -> None:
        if self._closed:
            return
        if self._rest is not None:
            zmq_poll(self._items, 0)  # or the descriptor would go on telling what we know
        else:
            began = time.monotonic()
            self._left_s = min(REST_S, self._left_s + (began - self._counted_at) * self._share)
            self._counted_at = began
            self._drain()
            self._left_s -= time.monotonic() - began
            if self._left_s <= 0 and self._budget:
                self._again = True
                self._rest = self.loop.call_later(max(REST_S, -self._left_s / self._share), self._rested)

    def _rested(self) -> None:
        self._rest = None
        self._wake()

    def _gives_way(self, beside: LoopSocket) -> bool:
        """Whether this turn is the other socket's, where packets wait, too; then this one looks again in the next."""
        if self._rounds <= beside._rounds:
            return False
        zmq_poll(self._items, 0)  # or the descriptor would go on telling what we know
        self._again = True
        self.loop.call_soon(self._wake)
        return True

    def _drain(self) -> None:
        self._again = False
        if self._closed:
            return
        beside = self._beside
        if beside is not None and (not beside._again or beside._after_one):
            beside = None  # nothing is known to wait there
        if beside is not None and self._gives_way(beside):
            return
        after_one, self._after_one = self._after_one, False
        socket, take, clock = self.socket, self._take, time.monotonic
        alone = self._single and not after_one  # packets came one by one of late
        until = 0.0 if alone else clock() + self._budget_s
        taken = 0
        while taken < self._budget:
            # A wake-up after one that brought something mostly brings something, too: then not even that is asked.
            ask = taken < ASK_FIRST and (taken or after_one or not self._fruitful)
            if ask and not zmq_poll(self._items, 0):
                self.has_sent = False
                self._fruitful = after_one or taken > 0
                self._single = taken <= 1 and not (after_one and taken)
                self.drained()
                return
            try:
                first: bytes = receive(socket, _NOBLOCK)
            except zmq.Again:
                self._fruitful = taken > 0
                break
            if beside is not None:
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
                    # Let the loop act on this one before anybody looks for another. Who looks then sees also what a
                    # send has swallowed the signal of.
                    self._again = self._after_one = True
                    self.loop.call_soon(self._wake)
                    self.drained_one()
                    return
                # It is answered already.
                alone, until = False, clock() + self._budget_s
                continue
            if clock() > until or self._is_urgent_elsewhere():
                break
        self._single = taken <= 1 and not after_one
        self.drained()
        self.check()


def hear_first(loop: asyncio.AbstractEventLoop, descriptor: int) -> None:
    """Let bulk give way to what comes in at another descriptor, as to urgent channels; unless there are many."""
    if (look := _Look.of(loop)) is not None and look.count < MOST_URGENT:
        look.add(descriptor)


def hear_no_more(loop: asyncio.AbstractEventLoop, descriptor: int) -> None:
    """It is about to be closed."""
    if (look := _Look.of(loop)) is not None:
        look.remove(descriptor)


def _never() -> bool:
    return False


class _Look:
    """State shared by the sockets of one loop: a poll of the urgent ones, and one slow timer instead of sixteen."""

    _of: ClassVar[dict[asyncio.AbstractEventLoop, _Look]] = {}

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._sockets: dict[LoopSocket, None] = {}
        self._urgent = select.poll()
        self._urgent_fds: set[int] = set()
        self._timer = loop.call_at(next_beat(loop, SAFETY_S), self._look)

    @classmethod
    def after(cls, socket: LoopSocket, *, urgent: bool) -> _Look:
        """Look after this one, too."""
        look = cls._of.get(socket.loop)
        if look is None:
            look = cls._of[socket.loop] = cls(socket.loop)
        look._sockets[socket] = None
        if urgent:
            look.add(socket.fd)
        return look

    @classmethod
    def of(cls, loop: asyncio.AbstractEventLoop) -> _Look | None:
        """That of a loop, if it has sockets."""
        return cls._of.get(loop)

    @property
    def count(self) -> int:
        """How many are urgent."""
        return len(self._urgent_fds)

    def add(self, descriptor: int) -> None:
        """This one is urgent."""
        self._urgent_fds.add(descriptor)
        self._urgent.register(descriptor, select.POLLIN)

    def remove(self, descriptor: int) -> None:
        """It no longer is, if it was."""
        if descriptor in self._urgent_fds:
            self._urgent_fds.remove(descriptor)
            self._urgent.unregister(descriptor)

    @classmethod
    def no_more_after(cls, socket: LoopSocket) -> None:
        """It was closed."""
        look = cls._of[socket.loop]
        del look._sockets[socket]
        look.remove(socket.fd)
        if not look._sockets:
            look._timer.cancel()
            del cls._of[socket.loop]

    def is_urgent(self) -> bool:
        """Whether something has come in for an urgent socket."""
        return bool(self._urgent_fds) and bool(self._urgent.poll(0))

    def _look(self) -> None:
        self._timer = self._loop.call_at(next_beat(self._loop, SAFETY_S), self._look)
        # All at once: to ask each of them costs several times as much, and an idle node does little else.
        missed = {socket for socket, _ in zmq_poll([(one.socket, zmq.POLLIN) for one in self._sockets], 0)}
        for one in tuple(self._sockets) if missed else ():
            if one.socket in missed:
                one.check()
