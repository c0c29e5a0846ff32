"""Requests that refer to a stored response reach the server that holds it."""

from __future__ import annotations

import json
import re
from typing import Any

from meshnode.models.request_types import Call
from meshnode.node import Node
from tests.meshnode.models.stub import RecordedRequest, Stub, StubHandler, Write, events, whole
from tests.support.model_mesh import mesh


def storing(name: str, misses: list[bytes]) -> StubHandler:
    """Act as a Responses server that accepts only the ids that contain its name."""

    async def handle(request: RecordedRequest, write: Write) -> None:
        response = {"id": f"resp_{name}", "status": "completed", "output": [{"id": f"msg_{name}"}]}
        if set(re.findall(r"(?:resp|msg)_(\w)", request.body.decode())) - {name}:
            misses.append(request.body)
            await whole(400, {"error": {"message": "not found"}})(request, write)
        elif request.json.get("stream"):
            await events({"type": "response.completed", "response": response})(request, write)
        else:
            await whole(200, response)(request, write)

    return handle


async def status_of(node: Node, model: str, **fields: Any) -> int:
    body = json.dumps({"input": "hi", **fields}).encode()
    response = await node.models.ask(Call(model, "responses", body, fields.get("stream", False)))
    await response.read()
    return response.status


async def test_references_are_routed_from_every_node() -> None:
    misses: list[bytes] = []
    async with (
        Stub(storing("a", misses)) as a,
        Stub(storing("b", misses)) as b,
        mesh({"m": {"base": a.base}}, {"m": {"base": b.base}}, {"group": {"any_of": ["m"]}}) as nodes,
    ):
        # No node has seen these ids, as after a restart.
        assert await status_of(nodes[0], "m", previous_response_id="resp_b", stream=True) == 200
        assert await status_of(nodes[1], "m", previous_response_id="resp_a") == 200
        assert await status_of(nodes[2], "m", previous_response_id="resp_c") == 400
        misses.clear()
        for node in nodes:
            for model in ("m", "group"):
                for name in "ab":
                    assert await status_of(node, model, previous_response_id=f"resp_{name}") == 200
                    assert await status_of(node, model, input=[{"type": "item_reference", "id": f"msg_{name}"}]) == 200
        assert not misses

        b.answer_by(whole(429, {"error": {"message": "busy"}}, {"retry-after-ms": "1"}), storing("b", misses))
        assert await status_of(nodes[0], "m", previous_response_id="resp_b") == 200
