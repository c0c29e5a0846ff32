"""Lone surrogates in user text are delivered or rejected immediately, and block nothing."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable
from typing import Any

import pytest

from meshnode import App, Config, MeshError, Node

HALF = "half an emoji: \ud83d"
SHOWN = r"half an emoji: \ud83d"

app = App()


@app.program("same")
def same() -> Any:
    return lambda inputs: {"answer": inputs["answer"]}


@app.handler("echo")
async def echo(args: Any, _context: Any) -> Any:
    if args == "exit":
        sys.exit(HALF)
    return args


@app.on_query("echo")
async def answer(payload: Any, _context: Any) -> Any:
    return payload


@app.on_query("exit")
async def leave(_payload: Any, _context: Any) -> Any:
    raise SystemExit(3)


@app.tool
def shout(text: str) -> str:
    """Say it again."""
    if text == "fail":
        raise ValueError(HALF)
    return text


async def test_lone_surrogate_is_delivered_or_rejected() -> None:
    async with Node(Config(port=0, name="host-a", http=False, workers=0), app=app) as a:
        seeds = [a.ready["gossip"]]
        async with Node(Config(port=0, name="host-b", http=False, workers=0, seeds=seeds), app=app) as b:
            messages = []

            async def refused(work: Awaitable[Any]) -> str:
                with pytest.raises(MeshError) as error:
                    await work
                messages.append(str(error.value))
                return type(error.value).__name__

            async with asyncio.timeout(60):
                assert await b.call("host-a", "echo", {HALF: [HALF]}) == {HALF: [HALF]}
                assert await b.events.query("echo", HALF) == {a.node_id: HALF, b.node_id: HALF}
                assert await b.events.query(HALF, HALF, timeout_s=0.01) == {}
                assert await b.events.query("exit", timeout_s=0.01) == {}
                assert await a.call_tool("host-a", "shout", {"text": HALF}) == HALF
                result = await b.evaluate("same", [{"answer": HALF}, {"answer": "x", HALF: HALF}], distributed=False)
                assert (result.score, result.to_json()["results"][0]["prediction"]) == (100.0, {"answer": HALF})
                assert await refused(b.call("host-a", "echo", "exit")) == "RemoteError"
                assert await refused(a.call_tool("host-a", "shout", {"text": "fail"})) == "RemoteError"
                assert all(one == SHOWN for one in messages)
                assert await refused(b.call("host-a", HALF)) == "UnknownMethod"
                assert await refused(b.call(HALF, "echo")) == "Unreachable"
                assert await refused(a.call_tool("host-a", "shout", {HALF: "x"})) == "InvalidInput"
                assert await refused(b.evaluate(HALF, [{"answer": "x"}])) == "UnknownMethod"
                assert await refused(b.evaluate("same", [{"answer": "x"}], metric=HALF)) == "UnknownMethod"
                assert await refused(b.variables.set(HALF, HALF)) == "InvalidInput"
                assert await b.call("host-a", "echo", 1) == 1
