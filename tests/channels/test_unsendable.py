"""An unencodable message fails for its own caller without blocking the queue."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from channels.errors import Fault, Refused
from channels.text import message_of, readable
from channels.transport import CHANNEL_NAMES, ChannelName, FaultError, Incoming
from tests.channels.conftest import Mesh
from tests.support.waiting import until

LONE_SURROGATE = "half an emoji: \ud83d"
#: No codec can encode this.
ODD: Any = {"trace": object()}


@pytest.mark.parametrize("name", CHANNEL_NAMES)
async def test_error_with_a_lone_surrogate_is_delivered(mesh: Mesh, name: ChannelName) -> None:
    def handler(incoming: Incoming) -> bytes:
        if incoming.command == "fail":
            raise ValueError(LONE_SURROGATE)
        if incoming.command == "fault":
            raise FaultError(Fault("mine", LONE_SURROGATE))
        return incoming.command.encode()

    a, _ = await mesh.open("a"), await mesh.open("b", handler)
    for command in ("fail", "fault", "good \udc80"):
        requests = [a[name].request("b", one, b"", timeout_s=20) for one in (command, "good")]
        bad, good = await asyncio.gather(*requests, return_exceptions=True)
        assert good == b"good"
        assert r"half an emoji: \ud83d" in str(bad) if command[0] == "f" else bad == rb"good \udc80"


@pytest.mark.parametrize("size", [1, 100_000])
@pytest.mark.parametrize("name", ["inference", "coordination"])
async def test_unencodable_request_fails_alone(mesh: Mesh, name: ChannelName, size: int) -> None:
    a, _ = await mesh.open("a"), await mesh.open("b")
    await a[name].request("b", "first", b"1", timeout_s=20)
    requests = [a[name].request("b", "x", bytes(size), timeout_s=20, context=context) for context in (None, ODD, None)]
    first, odd, last = await asyncio.gather(*requests, return_exceptions=True)
    assert first == last == bytes(size)
    assert isinstance(odd, Refused)
    assert "can't be sent" in str(odd)
    assert a[name].statistics()["queued"] == a[name].statistics()["in_flight"] == 0
    assert await a[name].request("b", "later", b"2", timeout_s=20) == b"2"


async def test_unencodable_response_becomes_an_error(mesh: Mesh) -> None:
    async def parts() -> AsyncIterator[Any]:
        yield b"one"
        yield "two"

    def handler(incoming: Incoming) -> Any:
        if incoming.command == "parts":
            return parts()
        raise FaultError(Fault("mine", ODD))

    a, _ = await mesh.open("a"), await mesh.open("b", handler)
    with pytest.raises(Refused, match="can't be sent"):
        await a["inference"].request("b", "fail", b"", timeout_s=20)
    stream = a["inference"].stream("b", "parts", b"", timeout_s=20)
    assert await anext(stream) == b"one"
    with pytest.raises(Refused, match="not bytes"):
        await anext(stream)


async def test_telemetry_continues_after_an_unencodable_topic(mesh: Mesh) -> None:
    received: list[str] = []
    a, b = await mesh.open("a"), await mesh.open("b")
    b["telemetry"].subscribe("", lambda _peer, topic, _body: received.append(topic))
    await until(lambda: a["telemetry"].statistics()["subscribers"])
    odd: Any = object()
    a["telemetry"].publish("t", b"1", key=odd)
    a["telemetry"].publish(LONE_SURROGATE, b"2")
    a["telemetry"].publish("u", b"3")
    await until(lambda: len(received) == 2)
    assert received == [readable(LONE_SURROGATE), "u"]


def test_every_exception_has_a_message() -> None:
    class Raises(Exception):
        def __str__(self) -> str:
            raise SystemExit(3)

    class NoText(Exception):
        def __str__(self) -> Any:
            return 5

    class Text(str):
        __slots__ = ()

        def __getitem__(self, _: Any) -> Any:
            raise AssertionError

    assert message_of(Raises()) == "(its message can't be shown: SystemExit)"
    assert message_of(NoText()) == "(its message can't be shown: TypeError)"
    assert message_of(ValueError(Text("as it is"))) == "as it is"
    assert message_of(ValueError(LONE_SURROGATE)) == r"half an emoji: \ud83d"
    assert message_of(ValueError("x" * 10_000_000)) == "x" * 3_999 + "…"
