"""A call to a model as its client made it, and what comes back.

The body stays the JSON that the client sent: a field that nobody here has heard of reaches the server. A `Backend`
answers a call; an endpoint is one, a guard around an endpoint is one, and so is the whole mesh. So they compose:

    backend = with_breaker(with_throttle(endpoint, places=32))
    answer = await backend(call)
    async for chunk in answer.chunks: ...

A backend returns once the first bytes of the answer are there, and not before. So whatever is done until then (asking
another endpoint, asking twice) is done around one `await`, and nothing can be repeated after the first token.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import Literal, Protocol, TypeAlias

import msgspec

#: Which of the vendors' interfaces a call speaks; the path below /v1 follows from it.
Form: TypeAlias = Literal["chat", "responses", "messages", "embeddings"]
PATHS: Mapping[Form, str] = {
    "chat": "chat/completions",
    "responses": "responses",
    "messages": "messages",
    "embeddings": "embeddings",
}


class Usage(msgspec.Struct, array_like=True):
    """Tokens as the server counted them. cached: of `prompt`, read from the server's own cache.

    estimated: the answer broke off before the server told them; what went by was counted instead. money: what that
    cost, in billionths of a dollar; None: nobody knows.
    """

    prompt: int = 0
    completion: int = 0
    cached: int = 0
    estimated: bool = False
    money: int | None = None


class Origin(msgspec.Struct, array_like=True, frozen=True):
    """On whose behalf a model is asked: what limits hold for, and what spending is told by. Empty: not known.

    trace: the traceparent of what asks, so that the call belongs to it. mark: the run of a program that asks, as its
    node knows it (`meshnode.programs.tasks.abandoned`).
    """

    node: str = ""
    user: str = ""
    program: str = ""
    run: str = ""
    trace: str = ""
    mark: str = ""


class Call(msgspec.Struct, array_like=True, frozen=True):
    """One question.

    model: the mesh's name for it. body: JSON. stream: whether the answer is asked for as server-sent events.
    headers: those of the client that mean something to a model server (anthropic-version, anthropic-beta, …).
    timeout_s: how long the whole may take; None: what the endpoint's settings say.
    reuse: whether an answer to an equal call will do. None: only where that can't be told apart: embeddings, and
    temperature 0.
    """

    model: str
    form: Form
    body: bytes
    stream: bool = False
    headers: Mapping[str, str] = {}
    origin: Origin = Origin()
    timeout_s: float | None = None
    reuse: bool | None = None


class Pieces(Protocol):
    """Bytes as they arrive; to be read to their end, or closed: then the server is told to stop."""

    def __aiter__(self) -> AsyncIterator[bytes]:
        """Itself."""
        ...

    async def __anext__(self) -> bytes:
        """What has arrived since; waits for some."""
        ...

    async def aclose(self) -> None:
        """Hang up. Safe to call twice, and after the end."""
        ...


class Chunks(Pieces, Protocol):
    """The body of an answer as it arrives."""

    @property
    def usage(self) -> Usage | None:
        """The tokens that have gone by, as far as it can be told by now."""
        ...


Tell: TypeAlias = Callable[[BaseException | None, Usage | None], None]


class Answer:
    """What the server says: its status, and its body.

    body: the whole of it; None if it comes bit by bit, as `chunks`. Only a call with `stream` may be answered so, and
    even that has a whole body where the server refuses. `usage` is final once all is read. endpoint: who
    answered, "node/model".
    """

    __slots__ = ("_read", "_usage", "body", "endpoint", "headers", "status")

    def __init__(
        self,
        status: int,
        body: bytes | None = None,
        *,
        chunks: Chunks | None = None,
        headers: Mapping[str, str] | None = None,
        usage: Usage | None = None,
        endpoint: str = "",
    ) -> None:
        assert (body is None) != (chunks is None), "an answer is whole, or comes in chunks"
        self.status = status
        self.body = body
        self.headers = headers if headers is not None else {}
        self._usage = usage
        self.endpoint = endpoint
        self._read = None if chunks is None else Read(chunks)

    @property
    def chunks(self) -> Chunks:
        """The body as it arrives; a whole one in a single piece."""
        if self._read is None:
            assert self.body is not None
            return _Once(self.body, self._usage)
        return self._read

    @property
    def usage(self) -> Usage | None:
        """The tokens, as far as they are known by now."""
        return self._usage if self._read is None else self._read.usage

    async def read(self) -> bytes:
        """The whole body, once it is there."""
        if self.body is None:
            self.body = b"".join([chunk async for chunk in self.chunks])
        return self.body

    async def aclose(self) -> None:
        """Read no more: the server is told to stop. Safe to call twice, and after the end."""
        if self._read is not None:
            await self._read.aclose()

    def through(self, wrap: Callable[[Chunks], Chunks]) -> None:
        """Have the chunks of an answer that is not whole go through something on their way to the reader."""
        assert self._read is not None
        self._read.source = wrap(self._read.source)

    def when_read(self, tell: Tell) -> None:
        """Call `tell(error, usage)` once this is over: read to its end, broken off (by `error`), closed, or dropped.

        A whole answer is over now. So a guard gives back what it took for a call, whatever becomes of the answer.
        `tell` must not hold the answer itself, or nobody notices that it is dropped.
        """
        if self._read is None or self._read.over:
            tell(None, self.usage)
        else:
            self._read.tells.append(tell)


class Read:
    """The chunks of an answer on their way to its reader, and who waits for their end."""

    __slots__ = ("over", "source", "tells")

    def __init__(self, source: Chunks) -> None:
        self.source = source
        self.over = False
        self.tells: list[Tell] = []

    @property
    def usage(self) -> Usage | None:
        """As the source counts it."""
        return self.source.usage

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self

    async def __anext__(self) -> bytes:
        try:
            return await self.source.__anext__()
        except StopAsyncIteration:
            self._end(None)
            raise
        except Exception as error:
            self._end(error)
            raise

    async def aclose(self) -> None:
        """Hang up."""
        try:
            await self.source.aclose()
        finally:
            self._end(None)

    def __del__(self) -> None:
        self._end(None)

    def _end(self, error: BaseException | None) -> None:
        if not self.over:
            self.over = True
            for tell in self.tells:
                tell(error, self.source.usage)
            self.tells.clear()


class _Once:
    def __init__(self, body: bytes, usage: Usage | None) -> None:
        self._body: bytes | None = body
        self.usage = usage

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self

    async def __anext__(self) -> bytes:
        body, self._body = self._body, None
        if not body:
            raise StopAsyncIteration
        return body

    async def aclose(self) -> None:
        """Nothing is held."""


#: Answers a call once its first bytes are there, or raises a MeshError: Unreachable, Overloaded, MeshTimeout,
#: InvalidInput, or RemoteError for what is no answer. Cancelled, it hangs up.
Backend: TypeAlias = Callable[[Call], Awaitable[Answer]]
#: Puts something around a backend.
Guard: TypeAlias = Callable[[Backend], Backend]
