"""Sync and async test programs that call the mesh's models."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress
from typing import Any
from urllib.request import Request, urlopen

import meshnode
from meshnode.models.gateway_address import worker_gateway_address
from meshnode.programs.tasks.ownership import current_owner

app = meshnode.App()


@app.program("waits")
def waits() -> Callable[..., Any]:
    def run(inputs: dict[str, Any], session: Any) -> dict[str, Any]:
        response = session.models.chat("small", inputs["question"])
        return {"answer": response.text, "pieces": list(session.models.stream("small", "hi"))}

    return run


@app.program("awaits")
def awaits() -> Callable[..., Any]:
    async def run(inputs: dict[str, Any], session: Any) -> dict[str, Any]:
        response = await session.models.chat("small", inputs["question"])
        return {"answer": response.text, "pieces": [text async for text in session.models.stream("small", "hi")]}

    return run


@app.program("insists")
def insists() -> Callable[..., Any]:
    """Call the model repeatedly, ignoring errors."""

    def run(inputs: dict[str, Any], session: Any) -> dict[str, Any]:
        for number in range(100):
            with suppress(Exception):
                session.models.chat("small", f"{inputs['question']}, {number}")
        return {"answer": "hello"}

    return run


@app.program("insists_by_http")
def insists_by_http() -> Callable[..., Any]:
    """Like `insists`, but through the gateway, as DSPy programs do."""

    def run(inputs: dict[str, Any]) -> dict[str, Any]:
        reach, (program, run, mark, _) = worker_gateway_address(), current_owner() or ("",) * 4
        key = reach.key_for(program=program, run=run, mark=mark)
        for number in range(100):
            messages = [{"role": "user", "content": f"{inputs['question']}, {number}"}]
            body = json.dumps({"model": "small", "messages": messages}).encode()
            request = Request(f"{reach.base}/chat/completions", body, {"authorization": f"Bearer {key}"})
            with suppress(OSError), urlopen(request) as response:
                response.read()
        return {"answer": "hello"}

    return run


@app.program("loops")
def loops() -> Callable[..., Any]:
    """Call the model repeatedly until the first error."""

    def run(inputs: dict[str, Any], session: Any) -> dict[str, Any]:
        for number in range(100):
            response = session.models.chat("small", f"{inputs['question']}, {number}", max_tokens=20)
        return {"answer": response.text}

    return run


@app.program("asks")
def asks() -> Callable[..., Any]:
    return lambda inputs, session: {"answer": session.models.chat("small", inputs["question"], max_tokens=20).text}
