"""Requests with lowered output limits, read by the vendors' SDKs. The gateway and the model are on different nodes."""

import asyncio
import json
import math
from types import SimpleNamespace

import pytest

from benchmarks.budgets.vendor import Vendor
from meshnode import Config, Node
from meshnode.errors import BudgetUsedUp
from meshnode.models.http_client.responses import AWS_EVENTS
from meshnode.models.limits.abandoned_requests import STREAM_FINISH_TOKENS
from meshnode.models.request_types import Call, Origin
from meshnode.models.responses import held_streams
from meshnode.models.responses.other_formats import keep_alive
from meshnode.programs.tasks.result import refusal_behind
from tests.meshnode.models.limits import sdk_client
from tests.meshnode.models.limits.budgets import LONGEST, set_budget
from tests.support.model_mesh import mesh
from tests.support.waiting import until

#: The client's API, and the server's.
ROUTES = [("chat", "openai"), ("responses", "openai"), ("messages", "anthropic"), ("messages", "gemini")]


@pytest.fixture
async def vendor(monkeypatch):
    monkeypatch.setattr(held_streams, "KEEP_ALIVE_S", 0.01)
    async with Vendor(first_token_s=0, tokens_per_s=math.inf, hides_cut_tool_calls=True) as one:
        yield one


@pytest.fixture
def provider():
    return "openai"


@pytest.fixture
async def node(vendor, provider):
    model = {"api": provider, "base": f"{vendor.url}/v1", "price_input": 3, "price_output": 15}
    async with mesh({"gpt": model}) as (server,):
        await set_budget([server], 2)
        async with Node(Config(port=0, workers=0, seeds=[server.ready["gossip"]])) as gateway:
            await until(gateway.models.offers)
            gateway.server = server
            yield gateway


def read(node, api, tokens, *, is_stream=True, has_tools=False):
    """Return an SDK's events, in a thread."""
    options = {"is_stream": is_stream, "has_tools": has_tools, "limit": LONGEST, "model": "gpt"}
    batch = SimpleNamespace(url=f"http://{node.ready['http']}", key=node.model_key, **options)
    return asyncio.to_thread(list, sdk_client.APIS[api](sdk_client.shared_client(api), batch, f"{tokens} tokens"))


def stream(node, tokens, **fields):
    body = {"messages": [{"role": "user", "content": f"{tokens} tokens"}], "max_tokens": LONGEST, "stream": True}
    return node.models.ask(Call("gpt", "chat", json.dumps(body | fields).encode(), True, origin=Origin(run="r")))


@pytest.fixture
async def crowded(node, vendor):
    """Keep half of the budget reserved, and the vendor's responses unfinished."""
    vendor.may_finish.clear()
    first = await stream(node, 100)
    yield
    await first.aclose()


@pytest.mark.parametrize("has_tools", [True, pytest.param(False, marks=pytest.mark.slow)])
@pytest.mark.parametrize("is_stream", [False, True])
@pytest.mark.parametrize(("api", "provider"), ROUTES)
@pytest.mark.usefixtures("crowded")
async def test_a_cut_response_is_replaced_by_a_whole_one(node, vendor, api, is_stream, has_tools):
    reading = asyncio.create_task(read(node, api, 6000, is_stream=is_stream, has_tools=has_tools))
    await until(lambda: vendor.in_flight == 2)
    vendor.first_token_s = 0.05  # so that the SDK gets keep-alives
    vendor.may_finish.set()
    limited = await reading
    assert vendor.cut == 1
    await set_budget([node.server], 1000)
    unchanged = await read(node, api, 6000, is_stream=is_stream, has_tools=has_tools)
    assert len(limited) == len(unchanged)
    assert str(limited).count("a ") == str(unchanged).count("a ") >= 6000


@pytest.mark.usefixtures("crowded")
async def test_a_held_stream_keeps_its_client_waiting_and_ends_at_the_vendor_once_closed(node, vendor):
    vendor.tokens_per_s = 2000
    response = await stream(node, 20_000)
    assert all([(await anext(response.chunks)).isspace() for _ in range(3)])
    await response.aclose()
    await until(lambda: node.server.models.limits.abandoned)
    vendor.may_finish.set()
    await until(lambda: not (vendor.in_flight or node.server.models.limits.abandoned))
    assert STREAM_FINISH_TOKENS < vendor.output_tokens < vendor.requests[-1].limit
    assert len(vendor.requests) == 2


@pytest.mark.usefixtures("crowded")
async def test_a_held_stream_waits_for_a_busy_vendor_before_its_second_send(node, vendor, monkeypatch):
    response = await stream(node, 6000)
    rejections = iter([(429, "Rate limit reached."), None])
    monkeypatch.setattr(vendor, "_rejection", lambda _: next(rejections))
    vendor.may_finish.set()
    assert (await response.read()).count(b"a ") == 6000
    assert len(vendor.requests) == 4


@pytest.mark.parametrize(("api", "provider"), ROUTES[:3])
@pytest.mark.usefixtures("crowded")
async def test_a_held_stream_that_the_budget_cannot_complete_ends_in_its_error(node, vendor, api, monkeypatch):
    monkeypatch.setattr("meshnode.models.limits.lowered_requests.MAX_SENDS", 1)
    reading = asyncio.create_task(read(node, api, 6000))
    await until(lambda: vendor.in_flight == 2)
    vendor.may_finish.set()
    with pytest.raises(Exception, match="is used up") as raised:
        await reading
    assert refusal_behind(raised.value)[0] == BudgetUsedUp.code


@pytest.mark.parametrize("fields", [{}, {"tools": [{"type": "function", "function": {"name": "report"}}]}])
async def test_a_stream_that_has_all_that_is_left_is_live_and_ends_in_an_error_if_it_is_cut(node, vendor, fields):
    await set_budget([node.server], 0.1, "run r")
    assert (await (await stream(node, 100, **fields)).read()).endswith(b"[DONE]\n\n")
    vendor.may_finish.clear()
    response = await stream(node, 20_000, **fields)
    assert b"a a a" in await anext(response.chunks)
    vendor.may_finish.set()
    received = bytearray()
    with pytest.raises(BudgetUsedUp, match="output tokens that were left") as raised:
        await response.chunks.pipe(lambda chunk: received.extend(chunk) or True)
    assert raised.value.run_id == "r"
    assert b"[DONE]" not in received
    assert b'"finish_reason": "' not in received
    assert len(vendor.requests) == 2


@pytest.mark.slow
def test_the_client_of_bedrock_skips_a_keep_alive():
    session = pytest.importorskip("botocore.session").get_session()
    from botocore.eventstream import EventStream
    from botocore.parsers import EventStreamJSONParser

    shape = session.get_service_model("bedrock-runtime").operation_model("ConverseStream").get_event_stream_output()
    body = SimpleNamespace(stream=lambda: [keep_alive(AWS_EVENTS)] * 2)
    assert list(EventStream(body, shape, EventStreamJSONParser(), "ConverseStream")) == []
