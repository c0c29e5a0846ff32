"""Events and queries for blocking code: `mesh.events`."""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import suppress
from queue import SimpleQueue
from typing import Any

from meshnode.core.logs import get_logger
from meshnode.core.runtime.lifetime import Lifetime
from meshnode.core.runtime.loop_thread import Runner, call_now
from meshnode.errors import Closed
from meshnode.node.core.events import MAX_BACKLOG, Listener, NodeEvents
from meshnode.node.core.user_handlers import Context

log = get_logger("meshnode.events")


class BlockingEvents:
    """A thread-safe blocking version of `NodeEvents`.

    Each listener has its own thread and gets one event at a time, so it may block and use the client. An `async`
    listener runs on the node's loop, where it can do neither.
    """

    def __init__(self, run: Runner, events: NodeEvents, lifetime: Lifetime) -> None:
        self._run = run
        self._events = events
        self._lifetime = lifetime
        self._responders: dict[str, _ListenerThread] = {}

    def send(self, name: str, payload: Any = None) -> None:
        """Broadcast an event to all members, including this one; see `NodeEvents.send`."""
        self._run(call_now(lambda: self._events.send(name, payload)))

    def query(self, name: str, payload: Any = None, *, timeout_s: float = 5.0) -> dict[str, Any]:
        """Query all members and return responses by node id; see `NodeEvents.query`."""
        return self._run(self._events.query(name, payload, timeout_s=timeout_s))

    def on_event(self, name: str, listener: Listener) -> Callable[[], None]:
        """Call `listener(payload, context)` for each event of that name. Return a function that unsubscribes."""
        thread = _ListenerThread(self._run, name, listener)

        async def subscribe() -> Callable[[], None]:
            self._lifetime.attach(thread).start()
            return self._events.on_event(name, thread.submit)

        stop = self._run(subscribe())

        def unsubscribe() -> None:
            thread.close()
            with suppress(Closed, ValueError):  # already unsubscribed
                self._run(call_now(stop))

        return unsubscribe

    def on_query(self, name: str, listener: Listener) -> None:
        """Respond to queries of this name with the result of `listener(payload, context)`, unless that is None."""
        thread = _ListenerThread(self._run, name, listener)

        async def subscribe() -> None:
            self._lifetime.attach(thread).start()
            if name in self._responders:
                self._responders[name].close()
            self._responders[name] = thread
            self._events.on_query(name, lambda payload, context: asyncio.wrap_future(thread.submit(payload, context)))

        self._run(subscribe())


class _ListenerThread(threading.Thread):
    """Calls one listener, in order. Unlike an executor's threads, it never delays the exit of the process."""

    def __init__(self, run: Runner, name: str, listener: Listener) -> None:
        super().__init__(name=f"meshnode listener {name}", daemon=True)
        self._run_on_loop = run
        self._listener = listener
        self._calls: SimpleQueue[tuple[Future[Any], Any, Context] | None] = SimpleQueue()
        self._is_closed = False

    def submit(self, payload: Any, context: Context) -> Future[Any]:
        result: Future[Any] = Future()
        if self._calls.qsize() < MAX_BACKLOG:
            self._calls.put((result, payload, context))
        else:
            log.warning("a listener is too slow; skipping an event", listener=self.name, backlog=MAX_BACKLOG)
            result.set_result(None)
        return result

    def close(self) -> None:
        self._is_closed = True
        self._calls.put(None)

    def run(self) -> None:
        for result, payload, context in iter(self._calls.get, None):
            if result.set_running_or_notify_cancel():
                result.set_result(None if self._is_closed else self._call(payload, context))

    def _call(self, payload: Any, context: Context) -> Any:
        try:
            value = self._listener(payload, context)
            return self._run_on_loop(_awaited(value)) if inspect.isawaitable(value) else value
        except BaseException as error:  # user code may raise anything, even SystemExit
            if not (self._is_closed and isinstance(error, Closed)):
                log.exception("event handler failed", listener=self.name)
            return None


async def _awaited(value: Awaitable[Any]) -> Any:
    return await value
