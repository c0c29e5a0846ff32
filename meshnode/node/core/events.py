"""The public API for events and queries: serializes values on top of gossip.

See `meshnode.cluster.membership.user_events` for the delivery guarantees.
"""

from __future__ import annotations

import asyncio
import inspect
import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any

from channels.text import readable
from meshnode.cluster.membership.user_events import Events
from meshnode.core.logs import get_logger
from meshnode.core.runtime.lifetime import Lifetime
from meshnode.core.serialization import pack, unpack
from meshnode.errors import InvalidInput, MeshError
from meshnode.node.core.user_handlers import Context

log = get_logger("meshnode.events")

MAX_BACKLOG = 10_000  # events that one listener has not finished

Listener = Callable[[Any, Context], Any]  # (payload, context); plain or async, on the node's loop, never blocking


class NodeEvents:
    """The API behind `node.events`. Limits: 64 characters per name, 512 bytes per payload, 1000 per response."""

    def __init__(self, events: Events, lifetime: Lifetime, context_for: Callable[[str], Context]) -> None:
        self._context_for = context_for
        self._events = events
        self._lifetime = lifetime
        self._running: set[asyncio.Task[None]] = set()

    async def _close(self) -> None:
        """Cancel the running listeners."""
        for task in self._running:
            task.cancel()
        await asyncio.gather(*self._running, return_exceptions=True)

    def send(self, name: str, payload: Any = None) -> None:
        """Broadcast an event to all members, including this one, without waiting.

        Raises Closed, TooLarge, Overloaded if the queue is full, or InvalidInput for an unserializable payload.
        """
        self._lifetime.check()
        self._events.send(readable(name), pack(payload))

    async def query(self, name: str, payload: Any = None, *, timeout_s: float = 5.0) -> dict[str, Any]:
        """Query all members and return responses by node id, once all live ones respond or the timeout expires.

        Raises the same errors as `send`.
        """
        if not 0 < timeout_s < math.inf:
            raise InvalidInput(f"timeout_s: must be above 0, got {timeout_s}")
        async with self._lifetime.guard():
            responses = await self._events.query(readable(name), pack(payload), timeout_s=timeout_s)
        answers = {}
        for node_id, packed in responses.items():
            try:
                answers[node_id] = unpack(packed)
            except MeshError as error:
                log.warning("cannot decode a query response", query=name, peer=node_id, error=str(error))
        return answers

    def on_event(self, name: str, listener: Listener) -> Callable[[], None]:
        """Call `listener(payload, context)` for each event of that name. Return a function that unsubscribes.

        An async listener runs concurrently for up to 10,000 events. Each further one is skipped, with a warning.
        """
        backlog: set[asyncio.Task[None]] = set()

        def receive(peer: str, payload: bytes) -> None:
            if len(backlog) >= MAX_BACKLOG:
                log.warning("a listener is too slow; skipping an event", listener=name, backlog=MAX_BACKLOG)
                return
            with _logging_failure(name):
                if inspect.isawaitable(result := listener(unpack(payload), self._context_for(peer))):
                    task = asyncio.get_running_loop().create_task(_finish(name, result))
                    for tasks in (backlog, self._running):
                        tasks.add(task)
                        task.add_done_callback(tasks.discard)
                    if inspect.iscoroutine(result):  # a task that is canceled before its first step never awaits it
                        task.add_done_callback(lambda _: result.close())

        return self._events.on_event(name, receive)

    def on_query(self, name: str, listener: Listener) -> None:
        """Respond to queries of this name with the result of `listener(payload, context)`, unless that is None."""

        def answer(peer: str, payload: bytes) -> bytes | Awaitable[bytes | None] | None:
            found = listener(unpack(payload), self._context_for(peer))
            return _later(found) if inspect.isawaitable(found) else _packed(found)

        self._events.on_query(name, answer)


@contextmanager
def _logging_failure(name: str) -> Iterator[None]:
    try:
        yield
    except BaseException as error:  # user code may raise anything, even SystemExit; the other listeners must still run
        if not isinstance(error, asyncio.CancelledError | GeneratorExit):
            log.exception("event handler failed", listener=name)


async def _finish(name: str, result: Awaitable[Any]) -> None:
    with _logging_failure(name):
        await result


async def _later(answer: Awaitable[Any]) -> bytes | None:
    return _packed(await answer)


def _packed(answer: Any) -> bytes | None:
    return None if answer is None else pack(answer)
