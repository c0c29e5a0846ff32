"""Bounds users' calls on the coordination channel, whose connections they share with Raft.

A call or its response is sent only while little is unacknowledged, so a Raft message never queues behind much, however
slow the link. The limits on their number leave most of the channel's capacity to the node's own requests.

Raft also shares the event loop. A backlog of handlers, telemetry or writes yields it every 10 to 20 ms
(`core.time_slice`), and a leader steps down only after about a second without a majority.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from weakref import WeakValueDictionary

from channels.transport import Channel
from meshnode.errors import MeshTimeout, Overloaded, TooLarge

MAX_BODY_BYTES = 60_000
MAX_CALLS_PER_PEER = 256
MAX_SERVING = 1024
MAX_UNACKED_BYTES = 16 << 10
_POLL_S = 0.002
_RETRY_AFTER_S = 0.05


class _Queue(asyncio.Lock):
    """Keeps the requests or the responses for one peer in order."""

    calls = 0  # waiting or in flight


class CoordinationCalls:
    """One node's outgoing and incoming user calls on `channel`."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._requests: WeakValueDictionary[str, _Queue] = WeakValueDictionary()
        self._responses: WeakValueDictionary[str, _Queue] = WeakValueDictionary()
        self._starting = asyncio.Lock()
        self._serving = 0
        self.has_served = False

    async def call(self, peer: str, body: bytes, timeout_s: float, send: Callable[[float], Awaitable[bytes]]) -> bytes:
        """Await `send(remaining_s)` once the link has room. Raises TooLarge, Overloaded or MeshTimeout."""
        _check_size(body, "argument")
        queue, clock = self._requests.setdefault(peer, _Queue()), asyncio.get_running_loop().time
        # The channel goes on counting a cancelled call for a moment.
        if queue.calls >= MAX_CALLS_PER_PEER or self._channel.load(peer).window_used >= 0.5:
            raise _overloaded(f"at most {MAX_CALLS_PER_PEER} coordination calls to one peer can be in flight")
        deadline = clock() + timeout_s
        queue.calls += 1
        try:
            try:
                async with asyncio.timeout_at(deadline):
                    await self._wait_for_room(peer, queue)
            except TimeoutError:
                raise MeshTimeout(f"the coordination link to {peer} was busy until the timeout; retry") from None
            return await send(deadline - clock())
        finally:
            queue.calls -= 1

    async def serve(self, peer: str, run: Callable[[], Awaitable[bytes]]) -> bytes:
        """Start handlers in order, one in each loop iteration. Raises TooLarge, Overloaded, or what `run` raises."""
        if self._serving >= MAX_SERVING:
            raise _overloaded(f"the peer already serves {MAX_SERVING} coordination calls")
        self._serving += 1
        self.has_served = True
        queue = self._responses.setdefault(peer, _Queue())
        try:
            async with self._starting:
                await asyncio.sleep(0)
            try:
                body = await run()
            except Exception:
                await self._wait_for_room(peer, queue)
                raise
            _check_size(body, "result")
            await self._wait_for_room(peer, queue)
            return body
        finally:
            self._serving -= 1

    async def _wait_for_room(self, peer: str, queue: _Queue) -> None:
        async with queue:
            while self._channel.load(peer).unacked_bytes > MAX_UNACKED_BYTES:  # noqa: ASYNC110 - only under a flood
                await asyncio.sleep(_POLL_S)


def _check_size(body: bytes, what: str) -> None:
    if len(body) > MAX_BODY_BYTES:
        raise TooLarge(
            f"the call's {what} has {len(body):,} bytes, over the limit of {MAX_BODY_BYTES:,} on coordination; "
            "use the inference channel"
        )


def _overloaded(reason: str) -> Overloaded:
    return Overloaded(f"{reason}; retry later, or use the inference channel", retry_after_s=_RETRY_AFTER_S)
