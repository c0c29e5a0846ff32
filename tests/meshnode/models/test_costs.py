"""Requests that never reach a model are not charged."""

from __future__ import annotations

import asyncio
import json
import socket
from collections.abc import Iterator
from typing import Any

import pytest

from meshnode.errors import InvalidInput, MeshTimeout, RemoteError
from meshnode.models.request_types import Call
from tests.meshnode.models.stub import Stub, StubHandler, completion, raw, silence, whole
from tests.support.model_mesh import mesh

PRICED = {"price_input": 1, "price_output": 1}
WORDS = "word " * 1000
CHAT = Call("m", "chat", json.dumps({"model": "m", "messages": [{"role": "user", "content": WORDS}]}).encode())
HTML = {"content-type": "text/html"}


@pytest.fixture
def deaf() -> Iterator[int]:
    """A port on which connecting hangs, because its accept backlog is full."""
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


async def test_locally_rejected_request_is_free() -> None:
    async with (
        Stub(completion("hello")) as stub,
        mesh({"m": {"base": stub.base, "api": "anthropic", **PRICED}}, {}) as nodes,
    ):
        for node in nodes:
            with pytest.raises(InvalidInput, match="does not support embeddings"):
                await node.models.embed("m", WORDS)
            with pytest.raises(InvalidInput):
                await node.models.chat("m", [{"role": "user", "content": [{"type": "input_audio", "input_audio": {}}]}])
        assert stub.asked == []
        assert nodes[0].models.spending.totals == {}


async def test_request_that_ends_while_connecting_is_free(deaf: int) -> None:
    settings = {"base": f"http://127.0.0.1:{deaf}/v1", "connect_timeout_s": 0.1, **PRICED}
    async with mesh({"m": settings}) as (node,):
        endpoint = node.models.own["m"]
        with pytest.raises(MeshTimeout):
            await endpoint.answer(CHAT)
        pending = asyncio.ensure_future(endpoint.answer(CHAT))
        await asyncio.sleep(0.02)
        pending.cancel()
        with pytest.raises(asyncio.CancelledError):
            await pending
        assert node.models.spending.totals == {}


@pytest.mark.parametrize("way", [whole(200, b"<html>Welcome!</html>", HTML), raw(b"SSH-2.0-OpenSSH\r\n")])
async def test_non_model_server_is_not_retried_or_charged(way: StubHandler) -> None:
    async with Stub(way) as stub, mesh({"m": {"base": stub.base, **PRICED}}, {}) as nodes:
        for count, node in enumerate(nodes, 1):
            with pytest.raises(RemoteError, match=r"instead of JSON|did not respond with HTTP") as raised:
                await node.models.ask(CHAT)
            assert raised.value.code == "bad_answer"
            assert len(stub.asked) == count
        assert nodes[0].models.spending.totals == {}


async def test_wrong_url_fails_over_to_another_node() -> None:
    async with Stub(whole(200, b"<html>", HTML)) as page, Stub(completion("hello")) as stub:
        settings: list[dict[str, Any]] = [{"m": {"base": one.base}} for one in (page, stub)]
        async with mesh(*settings) as nodes:
            for node in nodes:
                assert (await node.models.chat("m", "hi")).text == "hello"


async def test_timed_out_request_is_charged() -> None:
    async with Stub(silence) as stub, mesh({"m": {"base": stub.base, "timeout_s": 0.1, **PRICED}}) as (node,):
        while not stub.asked:  # on a busy machine it may time out before it is sent
            with pytest.raises(MeshTimeout):
                await node.models.own["m"].answer(CHAT)
        assert node.models.spending.totals["m"].money > 0
