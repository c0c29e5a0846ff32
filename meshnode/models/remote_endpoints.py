"""The models of other nodes: asked over the inference channel, their answers streamed back part by part."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Mapping
from typing import Any, ClassVar

import msgspec

from meshnode.errors import Closed, MeshError, RemoteError, Unreachable
from meshnode.mesh import Mesh, Request
from meshnode.models.advertisements import Offer, Told
from meshnode.models.request_types import Answer, Call, Usage

MAX_PLACES = 4096  # of all nodes together; whoever tells of more invents them
PAUSE_S = 1.0  # a node that could not be reached is the last choice for so long; gossip finds out more
TIMEOUT_S = 600.0


class Part(msgspec.Struct, array_like=True, frozen=True):
    """A whole answer, or a part of a streamed one: the first has its status and headers, the last its tokens.

    in_flight: calls that the endpoint has now, with a whole answer and the last part.
    """

    body: bytes = b""
    status: int = 0
    headers: Mapping[str, str] = {}
    usage: Usage | None = None
    whole: bool = False
    in_flight: int = -1


class AskModel(Request[Part], array_like=True, frozen=True):
    """A call to a model that the peer offers itself; it hands it to no other. With `stream` the reply is streamed."""

    command: ClassVar[str] = "mesh.models.ask"
    reply: ClassVar[Any] = Part

    call: Call


class HasHeard(Request[bool], array_like=True, frozen=True):
    """Answered behind all that was sent to the peer before it."""

    command: ClassVar[str] = "mesh.models.heard"
    reply: ClassVar[Any] = bool


class Elsewhere:
    """One model at one other node. `told`: what that node says of it. names: of living members, by node id."""

    def __init__(self, mesh: Mesh, node_id: str, told: Offer, names: Callable[[], Mapping[str, str]]) -> None:
        self.node_id = node_id
        self._names = names
        self.told = told
        self._mesh = mesh
        self._in_flight = 0  # of this node's calls
        self._unreachable_until = 0.0

    @property
    def is_free(self) -> bool:
        """Whether it is well and has a free place, as far as is known here."""
        offer = self.offer()
        return offer.state == "ok" and offer.in_flight < offer.places

    def offer(self) -> Offer:
        """What it tells, set right by what this node sees."""
        told = self.told
        failing = self._unreachable_until and asyncio.get_running_loop().time() < self._unreachable_until
        return msgspec.structs.replace(
            told,
            state="failing" if failing else told.state,
            in_flight=max(told.in_flight, self._in_flight),
        )

    async def answer(self, call: Call) -> Answer:
        """Ask it."""
        self._in_flight += 1
        name = self._names().get(self.node_id, "")  # when the call ends, it may be gone from the members
        try:
            answer = await (self._streamed(call, name) if call.stream else self._whole(call))
        except BaseException as error:
            self._in_flight -= 1
            if isinstance(error, Unreachable | Closed):
                self._unreachable_until = asyncio.get_running_loop().time() + PAUSE_S
            if isinstance(error, MeshError):
                by_name(error, self.node_id, name)
            raise
        self._unreachable_until = 0.0
        answer.when_read(self._over)
        return answer

    def _over(self, _: BaseException | None, __: Usage | None) -> None:
        self._in_flight -= 1

    async def _whole(self, call: Call) -> Answer:
        part = await self._mesh.request(self.node_id, AskModel(call), timeout_s=call.timeout_s or TIMEOUT_S)
        self._heard(part)
        return Answer(part.status, part.body, headers=part.headers, usage=part.usage)

    async def _streamed(self, call: Call, name: str) -> Answer:
        parts = self._mesh.stream(self.node_id, AskModel(call), timeout_s=call.timeout_s or TIMEOUT_S)
        try:
            first = await anext(parts)
        except BaseException as error:
            await _close(parts)
            if isinstance(error, StopAsyncIteration):
                raise RemoteError("the peer answered with nothing", code="broken_off") from None
            raise
        if first.whole:
            await _close(parts)
            self._heard(first)
            return Answer(first.status, first.body, headers=first.headers, usage=first.usage)
        return Answer(first.status, chunks=_Parts(first, parts, self, name), headers=first.headers)

    def _heard(self, part: Part) -> None:
        if part.in_flight >= 0:
            self.told = msgspec.structs.replace(self.told, in_flight=part.in_flight)


class Peers:
    """All models of all other nodes, as they tell of them. A newer version replaces an older one.

    names: of living members, by node id.
    """

    def __init__(self, mesh: Mesh, names: Callable[[], Mapping[str, str]]) -> None:
        self._mesh = mesh
        self._names = names
        self._by_model: dict[str, dict[str, Elsewhere]] = {}
        self._count = 0

    def hear(self, node_id: str, offers: Iterable[Offer]) -> set[str]:
        """Take in what a node tells of itself, or another of it. Returns the models that take calls there again."""
        well: set[str] = set()
        for offer in offers:
            places = self._by_model.get(offer.model, {})
            known = places.get(node_id)
            if known is not None and offer.version <= known.told.version:
                continue
            if offer.state == "gone":
                # Old news may bring it back; whoever took it away tells so again and again.
                self._remove(offer.model, node_id)
                continue
            if offer.state == "ok" and (known is None or known.told.state != "ok"):
                well.add(offer.model)
            if known is not None:
                known.told = offer
            elif self._count < MAX_PLACES:
                self._by_model[offer.model] = places
                places[node_id] = Elsewhere(self._mesh, node_id, offer, self._names)
                self._count += 1
        return well

    def forget(self, node_id: str) -> None:
        """That node is gone, and what it offered with it."""
        for model in list(self._by_model):
            self._remove(model, node_id)

    def _remove(self, model: str, node_id: str) -> None:
        places = self._by_model.get(model, {})
        if places.pop(node_id, None) is not None:
            self._count -= 1
            if not places:
                del self._by_model[model]

    def of(self, model: str) -> Mapping[str, Elsewhere]:
        """Where it is offered, by node id."""
        return self._by_model.get(model, {})

    def told(self) -> list[Told]:
        """Everything, by node, as it was told."""
        by_node: dict[str, list[Offer]] = {}
        for places in self._by_model.values():
            for node_id, place in places.items():
                by_node.setdefault(node_id, []).append(place.told)
        return [Told(node_id, offers) for node_id, offers in sorted(by_node.items())]

    def offers(self) -> list[tuple[str, Offer]]:
        """What can be asked, as it is seen from here: node ids and offers."""
        return [(place.node_id, place.offer()) for places in self._by_model.values() for place in places.values()]


class _Parts:
    """The chunks of an answer that a peer streams."""

    def __init__(self, first: Part, parts: AsyncIterator[Part], place: Elsewhere, name: str) -> None:
        self._name = name
        self._first = first.body
        self._parts = parts
        self._place = place
        self.usage = first.usage

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self

    async def __anext__(self) -> bytes:
        if self._first:
            first, self._first = self._first, b""
            return first
        while True:
            try:
                part = await self._parts.__anext__()
            except MeshError as error:
                by_name(error, self._place.node_id, self._name)
                raise RemoteError(f"the node that answered broke off: {error}", code="broken_off") from error
            if part.usage is not None:
                self.usage = part.usage
                self._place._heard(part)
            if part.body:
                return part.body

    async def aclose(self) -> None:
        """Tell the peer to stop."""
        await _close(self._parts)


async def told(answer: Answer, in_flight: Callable[[], int] = lambda: -1) -> AsyncGenerator[Part, None]:
    """A streamed answer as a peer is told of it. Closed early, the model server is hung up on.

    in_flight: how many calls the endpoint has; asked when this one is over.
    """
    if answer.body is not None:
        yield Part(answer.body, answer.status, answer.headers, answer.usage, True, in_flight())
        return
    chunks = answer.chunks
    head: tuple[int, Mapping[str, str]] = (answer.status, answer.headers)
    try:
        async for chunk in chunks:
            yield Part(chunk, *head)
            head = (0, {})
        yield Part(b"", *head, answer.usage, False, in_flight())
    finally:
        await chunks.aclose()


def by_name(error: MeshError, node_id: str, name: str) -> None:
    """Have an error call a node by its name: people know no ids."""
    if name and node_id in str(error):
        error.args = (str(error).replace(node_id, name),)


async def _close(parts: AsyncIterator[Part]) -> None:
    if (close := getattr(parts, "aclose", None)) is not None:
        await close()
