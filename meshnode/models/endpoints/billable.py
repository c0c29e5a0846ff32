"""Tracks whether a request reached a model and may therefore be billed.

The limits charge for every exception except `Unreachable` and `Closed`. But a request is also free if it is rejected
before sending, ends while connecting, or hits a server that is not a model. The HTTP layer reports these cases here.
"""

from __future__ import annotations

from asyncio import CancelledError, Event
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from meshnode.errors import Closed, InvalidInput, Unreachable
from meshnode.models.request_types import Answer, Backend, BackendMiddleware, Call, Usage


class _DeliveryState:
    """Per-request state. `a_model` is None until the HTTP layer handles the request. usage: see `mark_usage`."""

    __slots__ = ("a_model", "usage")

    def __init__(self) -> None:
        self.a_model: bool | None = None
        self.usage: Usage | None = None


_reached: ContextVar[_DeliveryState | None] = ContextVar("reached", default=None)
#: A caller's event, which is set once its request has left this node's queues.
on_sent: ContextVar[Event | None] = ContextVar("on_sent", default=None)
#: A caller's event, which is set while its request waits for a limit on this node. Canceling it then loses nothing.
is_held: ContextVar[Event | None] = ContextVar("is_held", default=None)


@contextmanager
def marked_held() -> Iterator[None]:
    """Record that the current request waits for a limit during the block."""
    event = is_held.get() or Event()
    event.set()
    try:
        yield
    finally:
        event.clear()


def mark_sent() -> None:
    """Record that the current request is on its way to a server or a peer."""
    if (event := on_sent.get()) is not None:
        event.set()


def mark_reached(a_model: bool) -> None:
    """Record whether the current request reached a model."""
    if (reached := _reached.get()) is not None:
        reached.a_model = a_model


def may_be_billed() -> bool:
    """Return whether the current request has reached a model, or its provider does not report that."""
    return (reached := _reached.get()) is None or reached.a_model is not False


def mark_usage(usage: Usage | None) -> None:
    """Record the usage of the current request's response, which is billed even if its translation then fails."""
    if (reached := _reached.get()) is not None:
        reached.usage = usage


def marked_usage() -> Usage | None:
    """Return the usage recorded for the current request, if any."""
    return None if (reached := _reached.get()) is None else reached.usage


class _Unbilled(Unreachable):
    """Wrapper that carries an error through the accounting middleware without a charge."""

    def __init__(self, error: BaseException) -> None:
        super().__init__(str(error))
        self.error = error


def billable_only(middleware: BackendMiddleware) -> BackendMiddleware:
    """Wrap accounting middleware so that it only charges for billable requests. Errors propagate unchanged."""

    def around(backend: Backend) -> Backend:
        async def send(call: Call) -> Answer:
            mark_sent()
            try:
                return await backend(call)
            except Unreachable, Closed:
                raise
            except (Exception, CancelledError) as error:
                a_model = None if (reached := _reached.get()) is None else reached.a_model
                if a_model or (a_model is None and not isinstance(error, InvalidInput)):
                    raise
                raise _Unbilled(error) from error

        counted = middleware(send)

        async def answer(call: Call) -> Answer:
            token = _reached.set(_DeliveryState())
            try:
                return await counted(call)
            except _Unbilled as free:
                raise free.error from None
            finally:
                _reached.reset(token)

        return answer

    return around
