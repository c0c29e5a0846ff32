"""Requests to URLs that a script names: their destination, credential, price and replay."""

from __future__ import annotations

import asyncio
import json

import httpx
import pytest

from meshnode.core.config.models import ModelSettings
from meshnode.errors import BudgetUsedUp, InvalidInput
from meshnode.evaluation.spending import spent_on
from meshnode.models.limits.prices import price_of
from meshnode.models.limits.run_budget import budget_limit
from meshnode.models.limits.set_limit import commit_limit
from tests.meshnode.jobs.replay.conftest import RUN, Job, chat
from tests.meshnode.jobs.replay.pending_requests import HELLO, stop
from tests.meshnode.jobs.replay.vendors import aws_chunk, aws_event, chunked, lines, post, redirected
from tests.meshnode.models.stub import Stub, chat_handler, completion, whole
from tests.support.waiting import until

AWS = "application/vnd.amazon.eventstream"
CLAUDE = "/model/us.anthropic.claude-sonnet-4-5-20250929-v1%3A0"
BILLED = {"billed_units": {"input_tokens": 70, "output_tokens": 5}, "tokens": {"input_tokens": 900}}
CONVERSE = {"inputTokens": 50, "outputTokens": 5, "cacheReadInputTokens": 20}
INTERACTION = {"total_input_tokens": 70, "total_output_tokens": 2, "total_thought_tokens": 3, "total_tokens": 75}
#: The path, request and response of each API, for 70 prompt and 5 completion tokens.
APIS = {
    "converse": (
        f"{CLAUDE}/converse",
        {"messages": []},
        whole(200, {"output": {"message": {"content": [{"text": "a"}]}}, "usage": CONVERSE}),
    ),
    "converse stream": (
        f"{CLAUDE}/converse-stream",
        {"messages": []},
        chunked(
            AWS, aws_event("contentBlockDelta", {"delta": {"text": "a"}}), aws_event("metadata", {"usage": CONVERSE})
        ),
    ),
    "invoke": (
        "/model/amazon.nova-lite-v1%3A0/invoke",
        {"prompt": "hi"},
        whole(
            200,
            {"generation": "a"},
            {"x-amzn-bedrock-input-token-count": "70", "x-amzn-bedrock-output-token-count": "5"},
        ),
    ),
    "invoke stream": (
        f"{CLAUDE}/invoke-with-response-stream",
        {"messages": []},
        chunked(
            AWS,
            aws_chunk({"type": "message_start", "message": {"usage": {"input_tokens": 70}}}),
            aws_chunk({"type": "content_block_delta", "delta": {"type": "text_delta", "text": "a"}}),
            aws_chunk({"type": "message_delta", "usage": {"output_tokens": 5}}),
        ),
    ),
    "cohere": (
        "/v2/chat",
        {**HELLO, "model": "command-r-plus"},
        whole(200, {"message": {"content": [{"text": "a"}]}, "usage": BILLED}),
    ),
    "cohere stream": (
        "/v2/chat",
        {**HELLO, "model": "command-r-plus", "stream": True},
        chunked(
            "text/event-stream",
            *(
                b"data: " + one + b"\n"
                for one in lines(
                    {"type": "content-delta", "delta": {"message": {"content": {"text": "a"}}}},
                    {"type": "message-end", "delta": {"usage": BILLED}},
                )
            ),
        ),
    ),
    "gemini interaction": (
        "/v1beta/interactions",
        {"model": "gemini-2.5-pro", "input": "hi"},
        whole(200, {"outputs": [{"text": "a"}], "usage": INTERACTION}),
    ),
    "mistral": (
        "/v1/chat/completions",
        {**HELLO, "model": "mistral-large-latest"},
        completion("a", usage={"prompt_tokens": 70, "completion_tokens": 5}),
    ),
    "gemini array": (
        "/v1/projects/p/locations/l/publishers/google/models/gemini-2.5-pro:streamGenerateContent",
        {"contents": []},
        whole(
            200,
            json.dumps(
                [
                    {
                        "candidates": [{"content": {"parts": [{"text": "a"}]}, "finishReason": "STOP"}],
                        "usageMetadata": {"promptTokenCount": 70, "candidatesTokenCount": 5},
                    }
                ]
            ).encode(),
        ),
    ),
}


def root(server: Stub) -> str:
    return server.base.removesuffix("/v1")


async def test_each_vendors_response_is_priced_and_replayed_byte_for_byte(job: Job) -> None:
    responses = []
    async with Stub(*(handler for _, _, handler in APIS.values())) as vendor:
        for _ in range(2):
            async with job.attempt() as gateway:
                received = [await post(gateway, root(vendor) + path, body) for path, body, _ in APIS.values()]
            responses.append(
                [(one.status_code, one.headers["content-type"].partition(";")[0], one.content) for one in received]
            )
    assert responses[0] == responses[1]
    assert [(one.path, one.json) for one in vendor.asked] == [(path, body) for path, body, _ in APIS.values()]
    uses = dict(zip(APIS, (row.account.uses[0] for row in await job.rows()), strict=True))
    assert {
        name: (use.prompt_tokens, use.completion_tokens, use.money > 0) for name, use in uses.items()
    } == dict.fromkeys(APIS, (70, 5, True))


async def test_a_stream_arrives_as_it_is_generated_and_one_that_fails_is_not_recorded(job: Job) -> None:
    first, last = lines({"response": "a", "done": False}, {"done": True, "eval_count": 1})
    failing = chunked(AWS, aws_event("throttlingException", {"message": "slow down"}, header=":exception-type"))
    working = chunked("application/x-ndjson", first, last, gate=(gate := asyncio.Event()))
    async with (
        Stub(working, failing) as server,
        job.attempt() as gateway,
        httpx.AsyncClient(verify=False, trust_env=False) as client,
    ):
        request = redirected(gateway, f"{root(server)}/api/generate", {"model": "other", "prompt": "hi"})
        chunks = (await client.send(request, stream=True)).aiter_bytes()
        assert await anext(chunks) == first
        gate.set()
        assert [chunk async for chunk in chunks] == [last]
        broken = asyncio.create_task(post(gateway, f"{root(server)}{CLAUDE}/converse-stream", {}))
        assert "slow down" in str(await gateway.interrupted())
        await stop(broken)
    assert [row.error is None for row in await job.rows()] == [True, False]


async def test_the_budget_holds_at_a_named_url_also_for_streams_and_aliases(job: Job) -> None:
    await commit_limit(job.node.mesh.state, budget_limit(RUN, 0.1))
    costly = completion("a", model="gpt-4o-2024-08-06", usage={"prompt_tokens": 10_000, "completion_tokens": 1})
    async with Stub(chat_handler("a"), costly) as azure, job.attempt() as gateway:
        streamed = await post(gateway, f"{azure.base}/chat/completions", {**HELLO, "stream": True})
        assert "usage" not in streamed.text
        assert (await spent_on(job.node.mesh, RUN)).prompt_tokens == 9

        async def ask_for_ever() -> None:
            while True:
                url = f"{root(azure)}/openai/deployments/mine/chat/completions?api-version=1"
                await post(gateway, url, {**HELLO, "model": "mine", "max_tokens": 5})

        asking = [asyncio.create_task(ask_for_ever())]
        assert isinstance(await gateway.interrupted(), BudgetUsedUp)
        await stop(*asking)
    assert len(azure.asked) == 1 + 3  # at 0.025 USD each, so that a fourth does not fit


async def test_an_unknown_price_is_free_only_at_a_private_address(job: Job) -> None:
    await commit_limit(job.node.mesh.state, budget_limit(RUN, 1))
    body, proxy = {**HELLO, "model": "llama3"}, {"proxy": root(job.server)}
    async with job.attempt() as gateway:
        assert (await post(gateway, "http://gpu-box/v1/chat/completions", body, client=proxy)).status_code == 200
        request = asyncio.create_task(post(gateway, "http://models.example/v1/chat/completions", body, client=proxy))
        error = await gateway.interrupted()
        await stop(request)
    assert isinstance(error, InvalidInput)
    assert "--direct models.example" in str(error)
    assert [one.path for one in job.server.asked] == ["http://gpu-box/v1/chat/completions"]


async def test_a_signed_request_is_sent_exactly_and_a_redirect_drops_its_credential(job: Job) -> None:
    signature = {
        "authorization": "AWS4-HMAC-SHA256 SignedHeaders=accept-encoding;host",
        "accept-encoding": "gzip",
        "host": "signed",
    }
    moved = whole(307, b"", {"location": f"{job.server.base}/chat/completions"})
    async with Stub(moved) as vendor, job.attempt() as gateway:
        request = redirected(
            gateway, f"{vendor.base}/a%3Ab/chat/completions?b=%2F&a", {**HELLO, "stream": True}, signature
        )
        async with httpx.AsyncClient(verify=False, trust_env=False) as client:
            assert (await client.send(request)).status_code == 200
    (sent,) = vendor.asked
    assert (sent.path, sent.body) == ("/v1/a%3Ab/chat/completions?b=%2F&a", request.content)
    assert signature.items() <= sent.headers.items()
    assert not [name for name in sent.headers if "meshnode" in name]
    assert "authorization" not in job.server.asked[0].headers


async def test_the_meshs_key_goes_only_to_its_own_url_and_the_route_needs_the_attempts_key(
    job: Job, nodes, monkeypatch
) -> None:
    monkeypatch.setenv("OPENAI_API_KEY", "made-up-key-of-the-mesh")
    monkeypatch.setenv("OPENAI_BASE_URL", job.server.base)
    await nodes.start("b", role="client", providers=["openai"])
    await until(lambda: any(offer.model == "openai/*" for _, offer in job.node.models.offers()))
    async with Stub(whole(401, {"error": {"message": "wrong key"}})) as other, job.attempt() as gateway:
        key = gateway.environment["OPENAI_API_KEY"]
        bearer, local = {"authorization": f"Bearer {key}"}, {"proxy": root(job.proxy)}
        vendor = await post(gateway, "https://api.openai.com/v1/chat/completions", HELLO, bearer, client=local)
        named = await post(gateway, f"{other.base}/chat/completions", HELLO, bearer)
        upload = await post(gateway, f"{other.base}/files", {"name": "a"}, bearer)
        no_model = await post(gateway, f"{other.base}/tickets", {"name": "a"})
        request = redirected(gateway, f"{other.base}/chat/completions", HELLO, bearer)
        async with httpx.AsyncClient(verify=False, trust_env=False) as client:
            request.url = request.url.copy_with(path="/guessed/to")
            guessed = await client.send(request)
    assert [one.status_code for one in (vendor, named, upload, no_model, guessed)] == [200, 401, 401, 400, 404]
    assert "--secret" in named.text
    assert job.server.asked[0].headers["authorization"] == "Bearer made-up-key-of-the-mesh"
    assert len(other.asked) == 2
    assert key not in repr(other.asked)
    assert "key-of-the-mesh" not in repr(other.asked)


async def test_errors_reach_the_script_as_sent_until_the_server_has_worked_once(job: Job) -> None:
    error = whole(500, {"message": "oops"}, {"x-amzn-errortype": "InternalServerException"})
    async with Stub(error, whole(429, {}), completion("a"), error, completion("b")) as vendor, job.attempt() as gateway:
        url = f"{vendor.base}/chat/completions"
        failed = await post(gateway, url, HELLO)
        assert (failed.status_code, failed.json()) == (500, {"message": "oops"})
        assert failed.headers["x-amzn-errortype"] == "InternalServerException"
        assert [(await post(gateway, url, HELLO)).status_code for _ in range(2)] == [200, 200]
        await vendor.die()
        assert "x-meshnode-unreachable" in (await post(gateway, url, HELLO)).headers


async def test_the_budget_of_a_run_inside_the_job_reaches_the_script(job: Job) -> None:
    await commit_limit(job.node.mesh.state, budget_limit("inner", 0.0001))
    async with job.attempt() as gateway:
        url = f"{job.server.base}/chat/completions"
        assert (await post(gateway, url, HELLO, {"x-meshnode-run": "inner"})).status_code == 402
        assert (await chat(gateway)).status_code == 200


@pytest.mark.parametrize(
    ("options", "secrets", "is_routed"),
    [
        ({}, {}, True),
        ({"dotenv_names": frozenset({"OPENAI_API_BASE"})}, {}, False),
        ({"env": {"OPENAI_BASE_URL": "http://mine/v1"}}, {}, False),
        ({"env": {"OPENAI_BASE_URL": "http://mine/v1"}}, {"OPENAI_API_KEY": "my-own-key"}, True),
        ({"env": {"OPENAI_BASE_URL": "http://mine/v1"}, "direct": ["mine"]}, {"OPENAI_API_KEY": "my-own-key"}, False),
    ],
)
async def test_a_jobs_own_base_url_and_key_are_never_replaced_by_others(job: Job, options, secrets, is_routed) -> None:
    job.options = options
    async with job.attempt(**secrets) as gateway:
        assert ("OPENAI_BASE_URL" in gateway.environment) == ("OPENAI_API_BASE" in gateway.environment) == is_routed
        assert ("OPENAI_API_KEY" in gateway.environment) == (not secrets)


def test_hugging_faces_router_has_the_price_of_the_named_host_or_the_highest() -> None:
    model, base = "meta-llama/Llama-3.3-70B-Instruct", "https://router.huggingface.co/v1/chat/completions"
    chosen, named = (price_of(name, ModelSettings(base=base)) for name in (model, f"{model}:novita"))
    assert named.listed.provider == "huggingface_novita"
    assert chosen.input + chosen.output > named.input + named.output > 0
