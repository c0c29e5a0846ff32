"""User events and queries: short messages gossiped to every member.

An event is fire and forget: each connected member receives it once, usually within a second, in no particular order. A
query collects responses until every member has responded or it times out. Each response is one datagram, sent twice.
Use a peer request for larger payloads.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

import msgspec

from meshnode.cluster.membership.effects import Effect, QueryAnswered
from meshnode.cluster.membership.messages import UserEvent
from meshnode.cluster.membership.swim import Swim
from meshnode.core.logs import get_logger
from meshnode.errors import Overloaded, TooLarge

log = get_logger("meshnode.membership")

EVENT_BYTES = 512  # payload of an event or query
ANSWER_BYTES = 1000  # payload of an answer

_RUNNING_HANDLERS_MAX = 64  # concurrent async handlers; further queries get no result

OnEvent = Callable[[str, bytes], Any]  # (node id of the sender, payload); may be async
#: (requester's node id, payload) -> response or None; may be async.
OnQuery = Callable[[str, bytes], bytes | Awaitable[bytes | None] | None]


class PendingQuery(msgspec.Struct):
    """The responses to one query. `all` completes once `expected` members have responded, with or without a result."""

    all: asyncio.Future[None]
    expected: int
    answers: dict[str, bytes] = {}
    without: set[str] = set()


class Events:
    """Sends and receives events and queries of one node. `swim()` is its core, `run` performs the core's effects."""

    def __init__(self, swim: Callable[[], Swim], run: Callable[[Iterable[Effect]], None]) -> None:
        self._swim = swim
        self._run = run
        self._receivers: dict[str, list[OnEvent]] = {}
        self._answerers: dict[str, OnQuery] = {}
        self._gathering: dict[int, PendingQuery] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    async def close(self) -> None:
        """Cancel running handlers."""
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    def send(self, name: str, payload: bytes = b"") -> None:
        """Send an event to all members, including this one. Raises TooLarge, or Overloaded if the queue is full."""
        self._broadcast(name, payload, asks=False)

    def on_event(self, name: str, receive: OnEvent) -> Callable[[], None]:
        """Call `receive(node_id, payload)` for each event with this name. Return an unsubscribe function."""
        receivers = self._receivers.setdefault(name, [])
        receivers.append(receive)
        return lambda: receivers.remove(receive)

    def on_query(self, name: str, answer: OnQuery) -> None:
        """Answer queries of that name: `answer(node_id, payload)` returns up to 1000 bytes, or None."""
        self._answerers[name] = answer

    async def query(self, name: str, payload: bytes = b"", *, timeout_s: float = 5.0) -> dict[str, bytes]:
        """Query every member and return results by node id once all live members respond or the timeout expires.

        Raises TooLarge, or Overloaded if the event queue is full.
        """
        expected = self._swim().statistics()["live"]
        gathered = PendingQuery(asyncio.get_running_loop().create_future(), expected)
        number = self._broadcast(name, payload, asks=True, gathered=gathered)
        try:
            await asyncio.wait([gathered.all], timeout=timeout_s)
        finally:
            gathered.all.cancel()
            del self._gathering[number]
        return gathered.answers

    def dispatch(self, event: UserEvent) -> None:
        """Dispatch a new event or query to its handlers."""
        try:
            if event.asks:
                answerer = self._answerers.get(event.name)
                self._handle_result(event, None if answerer is None else answerer(event.origin, event.payload))
                return
            for receive in list(self._receivers.get(event.name, ())):
                self._handle_result(event, receive(event.origin, event.payload))
        except BaseException:  # user code may raise anything, even SystemExit; gossip must continue
            self._failed(event)

    def _handle_result(self, event: UserEvent, result: Any) -> None:
        if not inspect.isawaitable(result):
            self._answer(event, result)
            return
        if len(self._tasks) >= _RUNNING_HANDLERS_MAX:
            log.warning("too many event handlers running; skipping one", shout=event.name, cap=_RUNNING_HANDLERS_MAX)
            if inspect.iscoroutine(result):
                result.close()
            self._answer(event, None)
            return
        task = asyncio.get_running_loop().create_task(self._await(event, result))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        if inspect.iscoroutine(result):  # a task that is cancelled before its first step never awaits it
            task.add_done_callback(lambda _: result.close())

    async def _await(self, event: UserEvent, result: Awaitable[Any]) -> None:
        try:
            self._answer(event, await result)
        except asyncio.CancelledError:
            raise
        except BaseException:  # as above
            self._failed(event)

    def _failed(self, event: UserEvent) -> None:
        log.exception("event handler failed", shout=event.name)
        self._answer(event, None)

    def _answer(self, event: UserEvent, answer: bytes | None) -> None:
        if not event.asks:
            return
        if answer is not None and len(answer) > ANSWER_BYTES:
            log.error("query response is too large", shout=event.name, bytes=len(answer), cap=ANSWER_BYTES)
            answer = None
        self._run(self._swim().answer(event, answer))

    def on_response(self, answer: QueryAnswered) -> None:
        """Record a response to one of our queries, ignoring late ones."""
        gathering = self._gathering.get(answer.number)
        if gathering is None:
            return
        if answer.payload is None:
            gathering.without.add(answer.node_id)
        else:
            gathering.answers[answer.node_id] = answer.payload
        if len(gathering.answers) + len(gathering.without) >= gathering.expected and not gathering.all.done():
            gathering.all.set_result(None)

    def _broadcast(self, name: str, payload: bytes, *, asks: bool, gathered: PendingQuery | None = None) -> int:
        if len(payload) > EVENT_BYTES:
            raise TooLarge(f"event {name!r} has {len(payload)} bytes, the cap is {EVENT_BYTES}; send a request instead")
        if not 1 <= len(name) <= 64:
            raise TooLarge(f"an event name must have 1 to 64 characters, not {len(name)}")
        number, effects = self._swim().broadcast_event(name, payload, asks=asks)
        if number is None:
            raise Overloaded(
                "too many events are queued for gossip; send a few a second, or use telemetry", retry_after_s=1.0
            )
        if gathered is not None:
            self._gathering[number] = gathered
        self._run(effects)
        return number
