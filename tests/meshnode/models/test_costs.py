"""What no model was asked costs nothing, whatever error tells of it."""

from __future__ import annotations

import asyncio
import json
import socket
from collections.abc import Iterator
from typing import Any

import pytest

from meshnode.errors import InvalidInput, MeshTimeout, RemoteError
from meshnode.models.request_types import Call
from tests.meshnode.models.stub import Stub, Way, raw, said, silence, whole
from tests.meshnode.models.test_mesh import mesh

PRICED = {"price_input": 1, "price_output": 1}
WORDS = "word " * 1000
CHAT = Call("m", "chat", json.dumps({"model": "m", "messages": [{"role": "user", "content": WORDS}]}).encode())
HTML = {"content-type": "text/html"}


@pytest.fixture
def deaf() -> Iterator[int]:
    """A port where nobody takes connections: those that wait fill its queue."""
    with socket.socket() as listening:
        listening.bind(("127.0.0.1", 0))
        listening.listen(0)
        waiting = [socket.socket() for _ in range(3)]
        for one in waiting:
            one.setblocking(False)
            one.connect_ex(listening.getsockname())
        yield listening.getsockname()[1]
        for one in waiting:
            one.close()


async def test_a_call_that_the_mesh_itself_refuses_costs_nothing() -> None:
    async with Stub(said("hello")) as stub, mesh({"m": {"base": stub.base, "api": "anthropic", **PRICED}}, {}) as nodes:
        for node in nodes:
            with pytest.raises(InvalidInput, match="makes no embeddings"):
                await node.models.embed("m", WORDS)
            with pytest.raises(InvalidInput):
                await node.models.chat("m", [{"role": "user", "content": [{"type": "input_audio", "input_audio": {}}]}])
        assert stub.asked == []
        assert nodes[0].models.spending.totals == {}


async def test_nor_does_one_that_ends_while_it_connects(deaf: int) -> None:
    settings = {"base": f"http://127.0.0.1:{deaf}/v1", "connect_timeout_s": 0.1, **PRICED}
    async with mesh({"m": settings}) as (node,):
        endpoint = node.models.own["m"]
        with pytest.raises(MeshTimeout):
            await endpoint.answer(CHAT)
        asked = asyncio.ensure_future(endpoint.answer(CHAT))
        await asyncio.sleep(0.02)
        asked.cancel()
        with pytest.raises(asyncio.CancelledError):
            await asked
        assert node.models.spending.totals == {}


@pytest.mark.parametrize("way", [whole(200, b"<html>Welcome!</html>", HTML), raw(b"SSH-2.0-OpenSSH\r\n")])
async def test_what_is_no_model_server_is_asked_once_and_costs_nothing(way: Way) -> None:
    async with Stub(way) as stub, mesh({"m": {"base": stub.base, **PRICED}}, {}) as nodes:
        for count, node in enumerate(nodes, 1):
            with pytest.raises(RemoteError, match=r"instead of JSON|speaks no HTTP") as raised:
                await node.models.ask(CHAT)
            assert raised.value.code == "bad_answer"
            assert len(stub.asked) == count
        assert nodes[0].models.spending.totals == {}


async def test_where_one_node_has_a_wrong_address_another_answers() -> None:
    async with Stub(whole(200, b"<html>", HTML)) as page, Stub(said("hello")) as stub:
        settings: list[dict[str, Any]] = [{"m": {"base": one.base}} for one in (page, stub)]
        async with mesh(*settings) as nodes:
            for node in nodes:
                assert (await node.models.chat("m", "hi")).text == "hello"


async def test_a_model_that_was_asked_and_gave_no_answer_may_have_cost_something() -> None:
    async with Stub(silence) as stub, mesh({"m": {"base": stub.base, "timeout_s": 0.1, **PRICED}}) as (node,):
        with pytest.raises(MeshTimeout):
            await node.models.own["m"].answer(CHAT)
        assert node.models.spending.totals["m"].money > 0
