"""`api = "litellm"`: the real library against stubs of Bedrock's and Anthropic's APIs."""

from __future__ import annotations

import json
from contextlib import asynccontextmanager

import pytest

from meshnode.core.config.models import ModelSettings
from meshnode.errors import ConfigError, InvalidInput, RemoteError
from meshnode.models.endpoints.api_fallback import backend_of
from meshnode.models.providers import provider_of
from tests.meshnode.models.provider_calls import call, read_events
from tests.meshnode.models.stub import Stub, chunk, events, whole
from tests.meshnode.models.translation.vendor_streams import STREAMS, accumulate

# LiteLLM's connections and tasks belong to one event loop, and its warnings are not ours to fix.
pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.filterwarnings("ignore")]
BEDROCK = "bedrock/converse/amazon.nova-lite-v1:0"
CLAUDE = "anthropic/claude-sonnet-4-5"
CONVERSE = {
    "output": {"message": {"role": "assistant", "content": [{"text": "hello"}]}},
    "stopReason": "end_turn",
    "usage": {"inputTokens": 9, "outputTokens": 2, "totalTokens": 11},
}


@pytest.fixture(autouse=True)
def _offline(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "made-up")
    for name in ("AWS_EC2_METADATA_DISABLED", "LITELLM_LOCAL_ANTHROPIC_BETA_HEADERS", "DISABLE_AIOHTTP_TRANSPORT"):
        monkeypatch.setenv(name, "True")
    monkeypatch.setenv("AWS_REGION_NAME", "us-east-1")


@asynccontextmanager
async def endpoint(model, handler):
    async with Stub(handler) as stub:
        settings = ModelSettings(api="litellm", model=model, base=stub.base)
        yield stub, backend_of(provider_of(settings, None if model.startswith("bedrock") else "made-up"))


@pytest.mark.parametrize("form", ["chat", "messages", "responses"])
async def test_bedrock_serves_every_client_api(form) -> None:
    async with endpoint(BEDROCK, whole(200, CONVERSE)) as (stub, send):
        response = await send(call(form, **({"input": "hi"} if form == "responses" else {})))
        assert b'"hello"' in response.body
        assert (response.usage.prompt, response.usage.completion) == (9, 2)
        (request,) = stub.asked
        assert request.json["messages"] == [{"role": "user", "content": [{"text": "hi"}]}]
        assert request.headers["authorization"].startswith("AWS4-HMAC-SHA256")


async def test_embeddings() -> None:
    upstream = whole(200, {"embedding": [0.5], "inputTextTokenCount": 1})
    async with endpoint("bedrock/amazon.titan-embed-text-v1", upstream) as (_, send):
        response = await send(call("embeddings", input=["a"], encoding_format="base64"))
        assert json.loads(response.body)["data"][0]["embedding"] == [0.5]


async def test_streamed_tool_calls_and_signed_thinking() -> None:
    async with endpoint(CLAUDE, events(*STREAMS["anthropic"])) as (stub, send):
        response = await send(call(stream=True))
        assert await accumulate("chat", await response.read()) == ("Hi", [("f", {"x": 1}), ("g", {})])
        assert (response.usage.prompt, response.usage.completion) == (10, 7)
        output = (await read_events(await send(call("responses", stream=True, input="hi"))))[-1]["response"]["output"]
        results = [{"type": "function_call_output", "call_id": one, "output": "ok"} for one in "ab"]
        history = [{"role": "user", "content": "hi"}, *output, *results]
        await (
            await send(call("responses", stream=True, input=history, tools=[{"type": "function", "name": "f"}]))
        ).read()
        assert stub.asked[-1].json["messages"][1]["content"][0] == {
            "type": "thinking",
            "thinking": "Hmm.",
            "signature": "s",
        }


@pytest.mark.parametrize(("model", "stream"), [(CLAUDE, STREAMS["anthropic"][:-2]), ("hosted_vllm/m", [chunk("a")])])
async def test_cut_stream_is_an_error(model, stream) -> None:
    async with endpoint(model, events(*stream)) as (_, send):
        response = await send(call(stream=True))
        with pytest.raises(RemoteError):
            await response.read()


async def test_closing_a_stream_aborts_the_request() -> None:
    async with endpoint("hosted_vllm/m", events(chunk("a"), chunk("b"), pause_s=600)) as (stub, send):
        await (await send(call(stream=True))).aclose()
        await stub.asked[0].gone.wait()


@pytest.mark.parametrize("stream", [False, True])
async def test_rate_limit_is_reported_and_not_retried(stream) -> None:
    async with endpoint(CLAUDE, whole(429, {"error": {"message": "slow down"}}, {"retry-after": "3"})) as (stub, send):
        response = await send(call(stream=stream))
        assert (response.status, response.headers["retry-after-ms"], len(stub.asked)) == (429, "3000", 1)


async def test_clients_cannot_configure_the_library() -> None:
    async with endpoint(BEDROCK, whole(200, CONVERSE)) as (stub, send):
        image = {"role": "user", "content": [{"type": "image_url", "image_url": {"url": stub.base}}]}
        for name, value in {"base_url": stub.base, "mock_response": "x", "messages": [image]}.items():
            with pytest.raises(InvalidInput, match=name):
                await send(call(**{name: value}))
        assert not stub.asked


async def test_model_must_name_its_provider() -> None:
    with pytest.raises(ConfigError, match="bedrock/"):
        provider_of(ModelSettings(api="litellm", model="nova"))
