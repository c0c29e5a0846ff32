"""Linearizable reads: obtain a read index, then wait until it is applied locally.

Reads are batched into rounds, and a round's request is always sent after its reads began. Under load, two rounds are
pipelined.

The request goes to the leader over the write path, which takes a third of the time of an ordinary request. If the peer
has no index, a `messages.Barrier` request is used instead.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Any, TypeAlias

import msgspec

from consensus.raft.lineage import Position
from meshnode.core.logs import get_logger
from meshnode.errors import Closed, MeshError, NoLeader
from meshnode.state.replication.messages import SUBMIT, SendOneWay, Submit, Submitted

log = get_logger("meshnode.reads")

PAUSE_S = 0.02
ROUNDS = 2  # maximum rounds in flight
FEW = 16  # minimum reads that justify a concurrent round
AGAIN_S = 10.0  # how long to use Barrier requests after the fast path fails
SWEEP_S = 0.025  # maximum delay in detecting a timeout

#: A pending read: (deadline on the loop's clock, future). A tuple, as there may be 100,000 per second.
Read: TypeAlias = tuple[float, asyncio.Future[None]]


_encode = msgspec.msgpack.Encoder().encode


async def no_wait() -> None:
    """Complete immediately."""


def failed(error: Exception) -> asyncio.Future[Any]:
    """Return a future that has already failed."""
    future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    future.set_exception(error)
    return future


class ReadIndexRequests:
    """Requests read indexes over the write path. The callback sends (peer, command, body) and returns success."""

    def __init__(self, send: SendOneWay) -> None:
        self._send = send
        self._number = 0  # reads count down, writes count up
        self._waiting: dict[int, tuple[str, asyncio.Future[int]]] = {}
        self._cooldowns: dict[str, float] = {}  # peer -> end of its cooldown

    def request(self, peer: str, position: Position | None = None) -> asyncio.Future[int] | None:
        """Request a read index, or return None if the peer is in cooldown.

        The future resolves to the index, or to 0 if the peer has none. Cancel it on timeout.
        """
        loop = asyncio.get_running_loop()
        if self._cooldowns and self._cooldowns.get(peer, 0.0) > loop.time():
            return None
        self._number = number = self._number - 1
        future: asyncio.Future[int] = loop.create_future()
        future.add_done_callback(partial(self._forget, number))
        self._waiting[number] = (peer, future)
        if not self._send(peer, SUBMIT, _encode(Submit(number, [], position))):
            future.set_result(0)
        return future

    def on_response(self, source: str, answer: Submitted) -> None:
        """Handle the response to a read index request."""
        peer, future = self._waiting.get(answer.number, ("", None))
        if future is not None and peer == source and not future.done():
            future.set_result(answer.first_index)

    def lost(self, peer: str) -> None:
        """Resolve a peer's pending requests to 0 once it is disconnected or no longer leads."""
        for requested, future in self._waiting.values():
            if requested == peer and not future.done():
                future.set_result(0)

    def _forget(self, number: int, future: asyncio.Future[int]) -> None:
        peer, _ = self._waiting.pop(number)
        if future.cancelled() or not future.result():
            now = asyncio.get_running_loop().time()
            self._cooldowns = {each: end for each, end in self._cooldowns.items() if end > now} | {peer: now + AGAIN_S}


class ReadBarriers:
    """Batches read barriers. `ask()` fetches a read index or None; `applied()` returns the local applied index.

    `awaiting(index)` reports that a read has begun to wait for an entry.
    """

    def __init__(
        self,
        *,
        ask: Callable[[], Awaitable[int | None]],
        applied: Callable[[], int],
        awaiting: Callable[[int], None] = lambda _: None,
    ) -> None:
        self.outage: Callable[[], str | None] = lambda: None  # explains a timeout
        self.confirmed = 0  # rounds that got a read index
        self._awaiting = awaiting
        self._read_index = ask
        self._applied = applied
        self._queued: list[Read] = []
        self._rounds: dict[asyncio.Task[None], list[Read]] = {}  # in flight
        self._is_due = False  # a round is scheduled for this loop iteration
        self._part = FEW  # queued reads needed to start a concurrent round
        self._reached: deque[tuple[int, list[Read]]] = deque()  # awaiting apply, in index order
        self._loop: asyncio.AbstractEventLoop | None = None
        self._sweeping: asyncio.TimerHandle | None = None
        self._is_closed = False

    @property
    def is_waiting(self) -> bool:
        """Whether a read is waiting for its read index."""
        return bool(self._queued or self._rounds)

    def wait(self, timeout_s: float) -> asyncio.Future[None]:
        """Wait until all previously acknowledged writes are applied locally. Fails with NoLeader or Closed."""
        loop = self._loop
        if loop is None:
            loop = self._loop = asyncio.get_running_loop()
        future: asyncio.Future[None] = loop.create_future()
        if self._is_closed:
            future.set_exception(Closed("the node is stopping"))
            return future
        self._queued.append((loop.time() + timeout_s, future))
        if len(self._queued) >= self._part:
            if len(self._rounds) < ROUNDS:
                self._begin()
        elif not self._rounds and not self._is_due:
            self._is_due = True
            loop.call_soon(self._begin_due)
        if self._sweeping is None:
            self._sweeping = loop.call_later(SWEEP_S, self._sweep)
        return future

    def reach(self, index: int, timeout_s: float) -> asyncio.Future[None]:
        """Wait until the entry at `index` is applied locally. Fails with NoLeader or Closed."""
        loop = asyncio.get_running_loop()
        future: asyncio.Future[None] = loop.create_future()
        if self._is_closed:
            future.set_exception(Closed("the node is stopping"))
            return future
        self._learned(index, [(loop.time() + timeout_s, future)])
        if self._sweeping is None:
            self._sweeping = loop.call_later(SWEEP_S, self._sweep)
        return future

    def on_applied(self) -> None:
        """Resolve the reads whose index has been applied."""
        if not self._reached:
            return
        index = self._applied()
        while self._reached and self._reached[0][0] <= index:
            _settle(self._reached.popleft()[1])

    async def close(self) -> None:
        """Fail all pending reads."""
        self._is_closed = True
        if self._sweeping is not None:
            self._sweeping.cancel()
        for _, future in list(self._waiting()):
            if not future.done():
                future.set_exception(Closed("the node is stopping"))
        for task in self._rounds:
            task.cancel()
        if self._rounds:
            await asyncio.wait(list(self._rounds))

    def _waiting(self) -> Iterable[Read]:
        yield from self._queued
        for reads in self._rounds.values():
            yield from reads
        for _, reads in self._reached:
            yield from reads

    def _begin_due(self) -> None:
        self._is_due = False
        if self._queued and not self._rounds and not self._is_closed:
            self._begin()

    def _begin(self) -> None:
        reads, self._queued = self._queued, []
        request = self._read_index()
        task = asyncio.get_running_loop().create_task(self._run(reads, request))
        if asyncio.iscoroutine(request):  # a task that is cancelled before its first step never awaits it
            task.add_done_callback(lambda _: request.close())
        self._rounds[task] = reads
        task.add_done_callback(self._ended)

    async def _run(self, reads: list[Read], requested: Awaitable[int | None]) -> None:
        while (index := await _answer(requested)) is None:
            reads[:] = [read for read in reads if not read[1].done()]
            if not reads:
                return
            await asyncio.sleep(PAUSE_S)
            requested = self._read_index()
        self.confirmed += 1
        self._learned(index, reads)

    def _ended(self, task: asyncio.Task[None]) -> None:
        total = sum(map(len, self._rounds.values())) + len(self._queued)
        reads = self._rounds.pop(task)
        self._part = max(FEW, -(-total // ROUNDS))
        if self._is_closed:
            return
        if task.cancelled() or task.exception() is not None:
            why = "cancelled" if task.cancelled() else repr(task.exception())
            log.error("read index request failed; retrying", error=why)
            # Requeue the reads, or they would never complete.
            self._queued = reads + self._queued
            if not self._is_due:
                self._is_due = True
                task.get_loop().call_later(PAUSE_S, self._begin_due)
            return
        if self._queued and (not self._rounds or len(self._queued) >= self._part):
            self._begin()

    def _learned(self, index: int, reads: list[Read]) -> None:
        if index <= self._applied() and not self._reached:
            _settle(reads)
        else:
            index = max(index, self._reached[-1][0]) if self._reached else index
            self._reached.append((index, reads))
            self._awaiting(index)
            self.on_applied()

    def _sweep(self) -> None:
        """Fail the reads whose deadline has passed."""
        loop = asyncio.get_running_loop()
        now, is_waiting = loop.time(), False
        for deadline, future in list(self._waiting()):
            if future.done():
                continue
            if deadline > now:
                is_waiting = True
                continue
            slow = "no leader confirmed the latest state in time; retry (a read can use consistency='stale')"
            future.set_exception(NoLeader(self.outage() or slow))
        self._sweeping = loop.call_later(SWEEP_S, self._sweep) if is_waiting else None


async def _answer(requested: Awaitable[int | None]) -> int | None:
    try:
        return await requested
    except MeshError, TimeoutError:
        return None


def _settle(reads: list[Read]) -> None:
    for _, future in reads:
        if not future.done():
            future.set_result(None)
