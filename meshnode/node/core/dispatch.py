"""Sends messages on their channels and routes incoming ones to handlers.

Internal commands start with "mesh." and carry a msgspec struct. All others are `@app.handler` calls, which carry any
serializable value (`meshnode.node.core.user_handlers`). Synchronous responders run inline, without a task.
"""

from __future__ import annotations

import asyncio
import inspect
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from types import CoroutineType
from typing import Any

import msgspec

from channels.errors import Fault
from channels.text import with_readable_text
from channels.transport import Channel, ChannelName, Channels, FaultError, Incoming, Reply
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.text.suggestions import did_you_mean
from meshnode.core.tracebacks import redacted_fault
from meshnode.core.tracing import OpenSpan, SpanRecorder, await_within, last_opened_span
from meshnode.errors import MeshError, Unreachable
from meshnode.mesh import Caller, Event, Request, Responder
from meshnode.node.core.admission import INTERNAL_PREFIX, MEMBERSHIP_PREFIX
from meshnode.node.core.coordination_calls import CoordinationCalls
from meshnode.node.core.user_handlers import PLAIN_TYPES, UserHandler, UserHandlers
from meshnode.recovery import Category, Reason, category_of

OURS = INTERNAL_PREFIX
OBSERVING = "mesh.observe."
_encode_text = msgspec.msgpack.Encoder().encode


def _encode(message: Any) -> bytes:
    try:
        return _encode_text(message)
    except UnicodeEncodeError:
        return _encode_text(with_readable_text(message))


class Dispatch:
    """A node's message dispatcher. Call `attach` once the channels are open.

    spans: the tracer; None disables tracing. node_name: for error messages.
    """

    def __init__(self, spans: SpanRecorder | None = None, node_name: str = "the called node") -> None:
        self.spans = spans
        self._node_name = node_name
        # Called with (command, peer) before each request; raises MeshError to reject it. None accepts everything.
        self.admit: Callable[[str, str], None] | None = None
        self.refused_peers: Mapping[str, str] = {}  # why only gossip is exchanged with a peer, by node id
        self._responders: dict[str, Callable[[Incoming], Reply]] = {}
        self._channel_by_command: dict[str, ChannelName] = {}
        self._decoders: dict[type, msgspec.msgpack.Decoder[Any]] = {}
        self._channels: Mapping[ChannelName, Channel] = {}
        self._on_left: list[Callable[[str], None]] = []
        self.failures: Counter[Category] = Counter()  # error responses by category
        self.user_handlers = UserHandlers(self._fault)

    def attach(self, channels: Channels) -> None:
        """Use these channels from now on."""
        self._channels = {name: channels[name] for name in channels.addresses}
        self.user_handlers.coordination = CoordinationCalls(channels["coordination"])

    def serve(self, kind: type[Request[Any]] | type[Event], responder: Responder) -> None:
        """Register `responder(message, caller)` for a message type."""
        if not kind.command.startswith(OURS) or kind.command in self._responders:
            raise AssertionError(f"{kind.command!r} must begin with {OURS!r} and be served once")
        decode = msgspec.msgpack.Decoder(kind).decode
        is_async = inspect.iscoroutinefunction(responder)

        def answer(incoming: Incoming) -> Reply:
            try:
                message = decode(incoming.body)
            except UNDECODABLE as error:
                raise FaultError(Fault("malformed", f"{incoming.command}: {error}")) from None
            caller = Caller(incoming.peer, incoming.deadline, incoming.context)
            if is_async:
                return self._respond(responder, message, caller)
            return self._encode_result(responder(message, caller))

        self._responders[kind.command] = answer
        self._channel_by_command[kind.command] = kind.channel

    def channel_of(self, command: str) -> ChannelName | None:
        """Return a command's channel, or None if it has no handler here."""
        is_users = command in self._responders and not command.startswith(OURS)
        return self._channel_by_command.get(command, "inference" if is_users else None)

    def serve_raw(self, command: str, receive: Callable[[str, bytes], None]) -> None:
        """Register a receiver of undecoded casts, for protocols with their own encoding."""

        def answer(incoming: Incoming) -> Reply:
            receive(incoming.peer, incoming.body)
            return b""

        self._responders[command] = answer

    def serve_user(self, name: str, handler: UserHandler) -> None:
        """Register a user's `handler(args, context)`."""
        if name.startswith(OURS) or name in self._responders:
            raise MeshError(f"handler {name!r}: choose a name that is not taken and does not begin with {OURS!r}")
        self._responders[name] = self.user_handlers.responder(handler)

    def handle(self, incoming: Incoming) -> Reply:
        """Handle an incoming request or cast."""
        if incoming.peer in self.refused_peers and not incoming.command.startswith(MEMBERSHIP_PREFIX):
            raise FaultError(redacted_fault(Unreachable(self.refused_peers[incoming.peer])))
        if self.admit is not None:  # before the lookup: a starting node has not registered every command yet
            try:
                self.admit(incoming.command, incoming.peer)
            except MeshError as error:
                raise FaultError(redacted_fault(error)) from None
        responder = self._responders.get(incoming.command)
        if responder is None:
            raise FaultError(Fault("unknown_command", self._unknown(incoming.command)))
        try:
            if incoming.context is not None and (span := self._begin(incoming.command, incoming)) is not None:
                reply: Reply = span.owner.around_reply(span, lambda: responder(incoming))
                return reply
            return responder(incoming)
        except FaultError:
            raise
        except BaseException as error:
            raise self._fault(error) from error

    def on_left(self, callback: Callable[[str], None]) -> None:
        """Register a callback that receives the peer whenever a link breaks."""
        self._on_left.append(callback)

    def left(self, peer: str) -> None:
        """Notify the callbacks that the link to a peer broke."""
        for callback in self._on_left:
            callback(peer)

    def methods(self) -> list[str]:
        """The users' handlers on this node, sorted."""
        return sorted(name for name in self._responders if not name.startswith(OURS))

    async def request[R](self, peer: str, message: Request[R], *, timeout_s: float) -> R:
        """Send a typed request and decode the reply."""
        kind = type(message)
        reply: R = self._decode_reply(
            kind, await self.request_raw(kind.channel, peer, kind.command, _encode(message), timeout_s)
        )
        return reply

    def request_raw(
        self,
        name: ChannelName,
        peer: str,
        command: str,
        body: bytes,
        timeout_s: float,
        context: Mapping[str, str] | None = None,
    ) -> Awaitable[bytes]:
        """Send a request with an already encoded body. `context` is sent along with the trace context."""
        if peer in self.refused_peers and not command.startswith(MEMBERSHIP_PREFIX):
            raise Unreachable(self.refused_peers[peer])
        channel, spans = self._channels.get(name) or self._channel(name), self.spans
        if spans is None:
            return channel.request(peer, command, body, timeout_s=timeout_s, context=context)
        if spans.passing > 0 and last_opened_span() is None:  # inlined sampling check: this is the hot path
            spans.passing -= 1
            return channel.request(peer, command, body, timeout_s=timeout_s, context=context)
        span = self._begin(command)
        if span is None:
            return channel.request(peer, command, body, timeout_s=timeout_s, context=context)
        span.attributes["peer"] = peer
        headers = span.context if context is None else {**span.context, **context}
        return await_within(span, channel.request(peer, command, body, timeout_s=timeout_s, context=headers))

    def _begin(self, command: str, incoming: Incoming | None = None) -> OpenSpan | None:
        # Monitoring requests are not traced.
        if self.spans is None or command.startswith(OBSERVING):
            return None
        if incoming is None:
            return self.spans.begin(command)
        return self.spans.begin(command, incoming.context, {"peer": incoming.peer})

    async def stream[R](self, peer: str, message: Request[R], *, timeout_s: float) -> AsyncGenerator[R]:
        """Send a request and iterate over the streamed reply."""
        kind = type(message)
        span = self._begin(kind.command)
        context = None if span is None else span.context
        parts = self._channel(kind.channel).stream(
            peer, kind.command, _encode(message), timeout_s=timeout_s, context=context
        )
        try:
            async for part in parts:
                yield self._decode_reply(kind, part)
        except BaseException as error:
            if span is not None:
                span.end(None if isinstance(error, GeneratorExit) else error)
            raise
        finally:
            # Close explicitly, or an abandoned stream would run until its timeout.
            if (close := getattr(parts, "aclose", None)) is not None:
                await close()
            if span is not None:
                span.end()

    async def cast(self, peer: str, message: Event) -> None:
        """Send a one-way message with its channel's delivery guarantees."""
        await self._channel(message.channel).cast(peer, message.command, _encode(message))

    def cast_lossy(
        self, name: ChannelName, peer: str, command: str, body: bytes, *, key: str, timeout_s: float
    ) -> None:
        """Queue an encoded message on a lossy channel. It is dropped if the peer is unknown or the node has stopped."""
        if (channel := self._channels.get(name)) is not None:
            queued = channel.cast(peer, command, body, timeout_s=timeout_s, key=key)
            if isinstance(queued, asyncio.Future):
                queued.exception()  # marks a refusal as handled

    def publish(self, message: Event) -> None:
        """Publish an event to all subscribers of its type."""
        self._channel(message.channel).publish(message.command, _encode(message))

    def subscribe(self, kind: type[Event], receive: Callable[[str, Any], None]) -> Callable[[], None]:
        """Call `receive(peer, event)` for each event of a type. Malformed events are dropped."""
        decode = msgspec.msgpack.Decoder(kind).decode

        def deliver(peer: str, topic: str, body: bytes) -> None:
            if topic != kind.command:
                return
            try:
                event = decode(body)
            except UNDECODABLE:
                return
            receive(peer, event)

        return self._channel(kind.channel).subscribe(kind.command, deliver)

    def _channel(self, name: ChannelName) -> Channel:
        try:
            return self._channels[name]
        except KeyError:
            raise Unreachable("the node is not started; use `async with Node(...)`") from None

    def _decode_reply(self, kind: type[Request[Any]], body: bytes) -> Any:
        decoder = self._decoders.get(kind)
        if decoder is None:
            decoder = self._decoders[kind] = msgspec.msgpack.Decoder(kind.reply)
        try:
            return decoder.decode(body)
        except UNDECODABLE as error:
            raise MeshError(
                f"{kind.command}: the peer's response is malformed ({error}); run the same version of meshnode"
            ) from None

    def _unknown(self, command: str) -> str:
        known = ", ".join(self.methods()) or "none"
        hint = did_you_mean(command, self.methods(), end=" ")
        return f"{self._node_name} has no handler {command!r}; {hint}its handlers: {known}"

    def _fault(self, error: BaseException) -> FaultError:
        """Count an exception and convert it to an error response."""
        if isinstance(error, FaultError):  # a responder's expected outcome
            return error
        if not (isinstance(error, MeshError) and error.reason == Reason.NO_COPY):  # which is routine, and no disk error
            self.failures[category_of(error)] += 1
        return FaultError(redacted_fault(error))

    def _encode_result(self, answer: Any) -> Reply:
        """Encode a responder's result: a value, an awaitable or a stream."""
        kind = answer.__class__
        if kind in PLAIN_TYPES:  # fast path: the attribute checks below are slow
            return _encode(answer)
        if kind is CoroutineType or inspect.isawaitable(answer):
            return self._later(answer)
        if hasattr(answer, "__aiter__"):
            return self._parts(answer)
        return _encode(answer)

    async def _respond(self, responder: Callable[[Any, Caller], Any], message: Any, caller: Caller) -> bytes:
        """Create the responder's coroutine on the first step, so that a request dropped earlier leaks none."""
        return await self._later(responder(message, caller))

    async def _later(self, answer: Awaitable[Any]) -> bytes:
        try:
            return _encode(await answer)
        except asyncio.CancelledError:
            raise
        except BaseException as error:  # exit() in a handler must not stop the node
            raise self._fault(error) from error

    async def _parts(self, answer: AsyncIterator[Any]) -> AsyncIterator[bytes]:
        try:
            async for part in answer:
                yield _encode(part)
        except asyncio.CancelledError, GeneratorExit:
            raise
        except BaseException as error:
            raise self._fault(error) from error
