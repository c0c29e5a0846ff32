"""Context lengths and background responses, through OpenAI's client and a node that has no endpoint of its own."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest

from meshnode import Config
from meshnode.models.gateway_address import GatewayAddress
from meshnode.node import Node
from tests.meshnode.models.stub import RecordedRequest, Stub, Write, events, whole
from tests.support.lazy import openai
from tests.support.waiting import until

QUEUED = {"id": "resp_1", "object": "response", "status": "queued", "output": []}


async def vendor(request: RecordedRequest, write: Write) -> None:
    failed = {**QUEUED, "status": "failed", "error": {"code": "server_error", "message": "lost"}}
    handlers = {
        ("POST", "/v1/responses"): whole(200, QUEUED),
        ("GET", "/v1/responses/resp_1"): whole(200, {**QUEUED, "status": "completed"}),
        ("GET", "/v1/responses/resp_1?stream=true"): events({"type": "response.completed", "response": QUEUED}),
        ("POST", "/v1/responses/resp_1/cancel"): whole(200, {**QUEUED, "status": "cancelled"}),
        ("GET", "/v1/responses/resp_old"): whole(200, {**failed, "id": "resp_old"}),
    }
    await handlers.get((request.method, request.path), whole(404, {}))(request, write)


@pytest.fixture
async def gateway() -> AsyncIterator[tuple[Any, Stub, Node]]:
    async with Stub(vendor) as stub, Stub(whole(404, {})) as other:
        other.models = [{"id": "local", "max_model_len": 8192}]
        models = {
            "gpt": {"base": stub.base, "model": "gpt-4o"},
            "local": {"base": other.base},
            "set": {"base": other.base, "model": "local", "context_tokens": 999, "max_output_tokens": 99},
            "unknown": {"base": other.base},
            "group": {"any_of": ["local", "gpt"]},
        }
        async with (
            Node(Config(port=0, http=False, workers=0, models=models)) as host,
            Node(Config(port=0, workers=0, seeds=[host.ready["gossip"]])) as node,
        ):
            await until(lambda: len(node.models.offers()) == len(models))
            address = GatewayAddress.at(node.ready["http"], node.model_key)
            async with openai.AsyncOpenAI(base_url=address.base, api_key=address.key, max_retries=0) as client:
                yield client, other, host


async def test_models_have_context_lengths(gateway: tuple[Any, Stub, Node]) -> None:
    client = gateway[0]
    lengths = {one.id: one.to_dict().get("context_length") async for one in client.models.list()}
    assert lengths == {"gpt": 128_000, "local": 8192, "set": 999, "unknown": None, "group": 8192}
    assert (await client.models.retrieve("set")).to_dict().items() >= {
        "max_input_tokens": 999,
        "max_tokens": 99,
    }.items()


async def test_background_response_is_fetched_and_cancelled(gateway: tuple[Any, Stub, Node]) -> None:
    client, other, _ = gateway
    user = client.with_options(api_key=f"{client.api_key}/user=ann")
    created = await user.responses.create(model="gpt", input="hi", background=True)
    assert (await user.responses.retrieve(created.id)).status == "completed"
    assert [one.type async for one in await user.responses.retrieve(created.id, stream=True)] == ["response.completed"]
    with pytest.raises(openai.PermissionDeniedError):
        await client.with_options(api_key=f"{client.api_key}/user=bob").responses.cancel(created.id)
    assert (await user.responses.cancel(created.id)).status == "cancelled"
    assert not other.asked

    assert (await user.responses.retrieve("resp_old")).status == "failed"  # from before a restart
    with pytest.raises(openai.NotFoundError):
        await user.responses.retrieve("resp_none")
