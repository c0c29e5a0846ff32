"""Whether a call has reached a model: only then may it have cost something.

The limits count whatever raises as asked, but for `Unreachable` and `Closed`. Yet a call may be refused before any
server is asked, end while it connects, or find a web page where a model should be. Who speaks to servers tells so here.
"""

from __future__ import annotations

from asyncio import CancelledError
from contextvars import ContextVar

from meshnode.errors import Closed, InvalidInput, Unreachable
from meshnode.models.request_types import Answer, Backend, Call, Guard


class _Reached:
    """What is known of one call. a_model: None while nobody has looked for its server."""

    __slots__ = ("a_model",)

    def __init__(self) -> None:
        self.a_model: bool | None = None


_reached: ContextVar[_Reached | None] = ContextVar("reached", default=None)


def has_reached(a_model: bool) -> None:
    """Tell of the call that is being made: a request went out, or none did, or what answered was no model."""
    if (reached := _reached.get()) is not None:
        reached.a_model = a_model


class _Free(Unreachable):
    """Carries an error past those who count."""

    def __init__(self, error: BaseException) -> None:
        super().__init__(str(error))
        self.error = error


def counts_if_asked(guard: Guard) -> Guard:
    """A guard that counts what calls cost, and is told of those that cost nothing. Errors stay as they are."""

    def around(backend: Backend) -> Backend:
        async def ask(call: Call) -> Answer:
            reached = _Reached()
            token = _reached.set(reached)
            try:
                return await backend(call)
            except (Unreachable, Closed):
                raise
            except (Exception, CancelledError) as error:
                if reached.a_model or (reached.a_model is None and not isinstance(error, InvalidInput)):
                    raise
                raise _Free(error) from error
            finally:
                _reached.reset(token)

        counted = guard(ask)

        async def answer(call: Call) -> Answer:
            try:
                return await counted(call)
            except _Free as free:
                raise free.error from None

        return answer

    return around
