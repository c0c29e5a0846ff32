"""Reservations, token counting and spend totals, on real nodes."""

from __future__ import annotations

import asyncio
import json
import shutil
from pathlib import Path
from typing import Any

import msgspec
import pytest

from consensus.machines.ledger import NANO, NONE
from meshnode.account import Account
from meshnode.core.config.node import Config
from meshnode.errors import RemoteError
from meshnode.evaluation.results import Spent
from meshnode.evaluation.spending import spent_by_run, spent_on
from meshnode.models.limits import abandoned_requests
from meshnode.models.limits.accounts import server_account
from meshnode.models.limits.learned_limits import reported_limits
from meshnode.models.limits.prices import cost_of
from meshnode.models.limits.remove_limit import end
from meshnode.models.limits.request_profile import profile_of
from meshnode.models.limits.spend_records import GetSpend
from meshnode.models.limits.spend_replication import mesh_spend
from meshnode.models.request_types import Call, Form, Origin, Usage
from meshnode.node import Node
from meshnode.programs.tasks.costs import task_costs
from meshnode.usage import Use
from tests.meshnode.models.stub import USAGE, Stub, chunk, completion, events, silence, streamed, whole
from tests.support.model_mesh import mesh
from tests.support.waiting import until

PRICED = {"price_input": 2, "price_output": 10, "budget_usd": 1}


def call(api_format: Form = "chat", content: Any = "hi", **fields: Any) -> Call:
    prompt = {"input" if api_format == "responses" else "messages": [{"role": "user", "content": content}]}
    return Call("m", api_format, json.dumps({"model": "m", **prompt, **fields}).encode(), stream="stream" in fields)


def spent_usd(node: Node) -> float:
    return node.models.spending.totals["m"].money / NANO


@pytest.mark.parametrize("hidden", [{"previous_response_id": "r"}, {"tools": [{"type": "web_search"}]}])
async def test_hidden_input_stays_within_the_budget(hidden: dict[str, Any]) -> None:
    body = {"id": "r", "status": "completed", "output": [], "usage": {"input_tokens": 100_000, "output_tokens": 100}}
    async with Stub(whole(200, body)) as stub, mesh({"m": {"base": stub.base, **PRICED}}) as (node,):
        request = call("responses", max_output_tokens=100, **hidden)
        responses = await asyncio.gather(*(node.models.ask(request) for _ in range(20)))
        assert sorted(response.status for response in responses) == [200] * 4 + [402] * 16
        assert spent_usd(node) == pytest.approx(0.804)


async def test_ample_budget_does_not_limit_concurrency(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(abandoned_requests, "FINISH_S", 0.05)
    async with Stub(silence) as stub, mesh({"m": {"base": stub.base, **PRICED, "budget_usd": 100}}) as (node,):
        requests = [asyncio.ensure_future(node.models.ask(call())) for _ in range(20)]
        await until(lambda: stub.in_flight == 20)
        for request in requests:
            request.cancel()
        await asyncio.wait(requests)
        await until(lambda: not node.models.limits.abandoned and not stub.in_flight)
        assert spent_usd(node) == pytest.approx(20 * 0.04096, rel=0.01), "each is charged its reservation"
        spent = (await spent_by_run(node.mesh))[""]
        assert (spent.usd, spent.unconfirmed_usd) == (0, spent_usd(node))


@pytest.mark.parametrize("budget", [{}, {"budget_usd": 1}])
async def test_request_of_a_cancelled_caller_is_charged_its_reported_cost(budget: dict[str, int]) -> None:
    gate = asyncio.Event()

    async def slow(request: Any, write: Any) -> None:
        await gate.wait()
        await completion("hello")(request, write)

    prices = {"price_input": 0, "price_output": 1000, "price_cached": 0, **budget}
    async with Stub(slow) as stub, mesh({"m": {"base": stub.base, **prices}}, {}) as nodes:
        request = msgspec.structs.replace(call(max_tokens=100), origin=Origin(run="r"))
        requests = [asyncio.ensure_future(node.models.ask(request)) for node in nodes]
        await until(lambda: stub.in_flight == 2)
        for one in requests:
            one.cancel()
        await until(lambda: len(nodes[0].models.limits.abandoned) == 2)
        gate.set()
        await until(lambda: not nodes[0].models.limits.abandoned)
        assert await spent_on(nodes[1].mesh, "r") == Spent(0.004, 2, 18, 4, unconfirmed_usd=0)


@pytest.mark.parametrize("has_started", [True, False])
@pytest.mark.parametrize("api_format", ["chat", "messages"])
async def test_stream_of_a_lost_caller_is_charged_its_reported_cost(api_format: Form, has_started: bool) -> None:
    gate = asyncio.Event()

    async def slow(request: Any, write: Any) -> None:
        async def write_when_open(data: bytes) -> None:
            if not has_started or b"second" in data:
                await gate.wait()
            await write(data)

        await streamed("first", "second")(request, write_when_open)

    async def read(node: Node) -> None:
        request = call(api_format, max_tokens=100, stream=True)
        response = await node.models.ask(msgspec.structs.replace(request, origin=Origin(run="r")))
        started.append(node)
        try:
            await response.read()
        finally:
            await response.aclose()

    started: list[Node] = []
    model = {"price_input": 0, "price_output": 1000, "price_cached": 0, "budget_usd": 1, "apis": ["chat"]}
    async with Stub(slow) as stub, mesh({"m": {"base": stub.base, **model}}, {}) as nodes:
        readers = [asyncio.ensure_future(read(node)) for node in nodes]
        await until(lambda: stub.in_flight == 2 and len(started) == 2 * has_started)
        for one in readers:
            one.cancel()
        await until(lambda: len(nodes[0].models.limits.abandoned) == 2 and not nodes[0].models.in_flight)
        gate.set()
        await until(lambda: not nodes[0].models.limits.abandoned)
        assert await spent_on(nodes[1].mesh, "r") == Spent(0.004, 2, 18, 4, unconfirmed_usd=0)


@pytest.mark.parametrize("prices", [PRICED, {}])
async def test_abandoned_stream_is_aborted_if_it_is_long_or_free(
    prices: dict[str, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(abandoned_requests, "STREAM_FINISH_S", 3600)
    monkeypatch.setattr(abandoned_requests, "STREAM_FINISH_TOKENS", 5 if prices else 10**6)
    endless = events(*[chunk("a")] * 10**5, chunk(usage=USAGE), pause_s=0.01)
    async with Stub(endless) as stub, mesh({"m": {"base": stub.base, **prices}}) as (node,):
        await (await node.models.ask(call(max_tokens=4000, stream=True))).aclose()
        await until(lambda: stub.asked[0].gone.is_set() and not node.models.limits.abandoned)
        if prices:
            assert (await spent_by_run(node.mesh))[""].unconfirmed_usd == pytest.approx(0.04, rel=0.01)


async def test_cached_and_shared_responses_cost_a_task_nothing() -> None:
    prices = {"price_input": 0, "price_output": 1000, "price_cached": 0}
    async with Stub(completion("hello")) as stub, mesh({"m": {"base": stub.base, **prices}}) as (node,):
        requests = [msgspec.structs.replace(call(temperature=0), origin=Origin(mark=mark)) for mark in "abc"]
        await asyncio.gather(*map(node.models.ask, requests))
        accounts = [Account([Use("mesh/m", 1, 0, 9, 2)]) for _ in requests]
        for mark, account in zip("abc", accounts, strict=True):
            task_costs.settle(mark, account)
            node.models.price(account.uses)
        assert len(stub.asked) == 1
        assert sorted(cost_of(account.uses[0]) for account in accounts) == [0, 0, 0.002]


async def test_missing_usage_is_charged_as_reserved(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(abandoned_requests, "STREAM_FINISH_S", 0.05)
    queued = whole(200, {"id": "r", "status": "queued", "output": [], "usage": None})
    running_total = events(chunk("a", usage={"prompt_tokens": 9, "completion_tokens": 1}), pause_s=600)
    async with Stub(queued) as stub, mesh({"m": {"base": stub.base, **PRICED}}) as (node,):
        await node.models.ask(call("responses", max_output_tokens=4000, background=True))
        await node.models.limits.background.settle()
        stub.answer_by(running_total)
        assert spent_usd(node) == pytest.approx(0.04, rel=0.01)
        response = await node.models.ask(call(max_tokens=4000, stream=True))
        await anext(response.chunks)
        await response.aclose()
        await until(lambda: not node.models.limits.abandoned)
        assert spent_usd(node) == pytest.approx(0.08, rel=0.01)


async def test_untranslatable_response_is_charged_its_usage() -> None:
    usage = {"promptTokenCount": 1000, "thoughtsTokenCount": 3000}
    body = {"candidates": [{"finishReason": "MALFORMED_FUNCTION_CALL"}], "usageMetadata": usage}
    async with (
        Stub(whole(200, body)) as stub,
        mesh({"m": {"base": stub.base, "api": "gemini", **PRICED}}) as (node,),
    ):
        with pytest.raises(RemoteError, match="MALFORMED_FUNCTION_CALL"):
            await node.models.own["m"].answer(call())
        assert spent_usd(node) == pytest.approx(0.032)


@pytest.mark.parametrize(
    ("form", "fields", "bound"),
    [
        ("chat", {"max_output_tokens": 1}, None),
        ("chat", {"max_completion_tokens": 1, "max_tokens": 900}, 900),
        ("messages", {"max_completion_tokens": 1, "max_tokens": 900}, 900),
        ("responses", {"max_tokens": 1}, None),
        ("responses", {"max_completion_tokens": 1, "max_output_tokens": 900}, 900),
    ],
)
def test_output_limit_that_a_server_may_ignore_is_no_bound(
    form: Form, fields: dict[str, int], bound: int | None
) -> None:
    assert profile_of(call(form, **fields)).max_output == bound


async def test_photos_fit_a_token_limit_and_oversized_text_is_rejected() -> None:
    photo = [{"type": "image_url", "image_url": {"url": "data:image/jpeg;base64," + "A" * 2_000_000}}]
    too_large = whole(429, {"error": {"message": "Request too large for m on tokens per min (TPM)"}})
    async with (
        Stub(too_large, completion("hello")) as stub,
        mesh({"m": {"base": stub.base, **PRICED, "tokens_per_minute": 30_000}}) as (node,),
    ):
        requests = [call(content=content) for content in ("hi", photo, "word" * 40_000, photo)]
        assert [(await node.models.ask(request)).status for request in requests] == [429, 200, 402, 200]
        assert len(stub.asked) == 3


async def test_anthropic_cache_reads_do_not_use_the_token_limit() -> None:
    usage = {"input_tokens": 10, "output_tokens": 10, "cache_read_input_tokens": 10_000}
    system = [{"type": "text", "text": "word" * 10_000, "cache_control": {"type": "ephemeral"}}]
    async with (
        Stub(whole(200, {"content": [], "usage": usage})) as stub,
        mesh({"m": {"base": stub.base, "api": "anthropic", "tokens_per_minute": 100_000}}) as (node,),
    ):
        for turn in range(12):
            assert (await node.models.ask(call("messages", str(turn), system=system, max_tokens=20))).status == 200
        assert sum(amount for _, amount in node.models.limits.ledger.get("model m").cells["tokens"]) < 30_000


async def test_learned_limit_belongs_to_its_endpoint() -> None:
    headers = {"x-ratelimit-limit-requests": "2", "x-ratelimit-remaining-requests": "0"}
    async with (
        Stub(whole(200, {"choices": []}, headers)) as small,
        Stub(completion("hello")) as own,
        mesh({"m": {"base": own.base}}, {"m": {"base": small.base}}) as (free, limited),
    ):
        ledger = free.models.limits.ledger
        await limited.models.own["m"].answer(call())
        await until(lambda: len(ledger))
        assert [name for name, _ in ledger] == [server_account("m", limited.models.own["m"].settings)]
        for _ in range(20):
            assert (await free.models.own["m"].answer(call())).status == 200
        assert await end(free.mesh, "model m") == NONE
        await until(lambda: not len(ledger))


@pytest.mark.parametrize(("period", "learned"), [("10", 600), ("60", 100), ("86400", None)])
def test_learned_limit_respects_its_window(period: str, learned: int | None) -> None:
    reported = reported_limits({"x-ratelimit-limit-requests": "100", "x-ratelimit-renewalperiod-requests": period})
    assert (reported and reported[0].requests) == learned


async def test_ticket_of_a_waiting_request_reaches_other_nodes() -> None:
    async with Stub(completion("hello")) as stub:
        models = {"m": {"base": stub.base, "tokens_per_minute": 30_000}}
        async with mesh(models, models) as (first, second):
            await first.models.own["m"].answer(call(max_tokens=2000))
            large = asyncio.ensure_future(second.models.own["m"].answer(call(max_tokens=29_000)))
            await until(lambda: first.models.limits._shares.turns.must_yield(0, "model m"))
            large.cancel()
            await asyncio.wait([large])


async def test_totals_count_each_request_once_as_nodes_leave_and_return(tmp_path: Path) -> None:
    shutil.copy(Path(__file__).parents[3] / "compatibility/stored/d75d012/data/spending.db", tmp_path)

    async def total(*nodes: Node) -> int:
        return sum(one.money for one in await mesh_spend(nodes[0].mesh, [n.node_id for n in nodes], GetSpend(), 10))

    async with mesh({}) as (server,):
        config = Config(port=0, http=False, seeds=[server.ready["gossip"]], data_dir=tmp_path, gossip_profile="local")
        for _ in range(2):
            async with Node(config) as laptop:
                stored = sum(one.money for one in laptop.models.spending.sums("model", 0))
                laptop.models.spending.record("m", Origin(), Usage(1, 2), 100)
                assert await total(laptop, server) == stored + 100
            assert await total(server) == stored + 100


async def test_running_node_copies_its_spend_to_a_peer() -> None:
    async with mesh({}, {}) as (spender, peer):
        spender.models.spending.record("m", Origin(user="alice"), Usage(1, 2), 100)
        await until(lambda: not peer.models.spending.database.is_empty)
        (total,) = await mesh_spend(peer.mesh, [peer.node_id], GetSpend("user"), 10)
        assert (total.name, total.calls, total.money) == ("alice", 1, 100)


async def test_a_background_response_is_charged_its_usage_when_it_ends() -> None:
    queued = whole(200, {"id": "r", "status": "queued", "output": []})
    done = whole(200, {"id": "r", "status": "completed", "usage": {"input_tokens": 500, "output_tokens": 9900}})
    async with Stub(queued, whole(503, {}), done) as stub, mesh({"m": {"base": stub.base, **PRICED}}) as (node,):
        await node.models.ask(call("responses", background=True))
        await until(lambda: node.models.spending.totals)
        assert node.models.spending.totals["m"].reported == pytest.approx(0.1 * NANO)


@pytest.mark.parametrize(
    ("api_format", "body"),
    [
        ("gemini", {"contents": [{"parts": [{"fileData": {"fileUri": "files/1", "mimeType": "video/mp4"}}]}]}),
        ("gemini", {"contents": [{"parts": [{"inline_data": {"data": "A" * 9999, "mime_type": "image/png"}}]}]}),
        ("completions", {"messages": [{"content": [{"video": {"source": {"s3Location": {"uri": "s3://a"}}}}]}]}),
        ("completions", {"input": [{"type": "video", "uri": "files/1"}]}),
        ("ollama", {"prompt": "hi", "images": ["A" * 9999]}),
    ],
)
def test_media_is_not_sized_as_text(api_format: Form, body: dict[str, Any]) -> None:
    profile = profile_of(Call("m", api_format, json.dumps(body).encode()))
    assert (profile.media_tokens, profile.text_bytes < 100) == (1600, True)


@pytest.mark.parametrize("limit", [{}, {"max_output_tokens": 4000}])
async def test_unused_output_does_not_hide_the_cost_of_a_search(limit: dict[str, int]) -> None:
    body = {"id": "r", "status": "completed", "output": [], "usage": {"input_tokens": 15_000, "output_tokens": 100}}
    async with (
        Stub(whole(200, body)) as stub,
        mesh({"m": {"base": stub.base, **PRICED, "budget_usd": 0.08}}) as (node,),
    ):
        search = {"tools": [{"type": "web_search"}]}
        requests = [call("responses", **search, **limit)] * 2 + [call("responses", **search, max_output_tokens=100)] * 2
        for request in requests:
            await node.models.ask(request)
        assert spent_usd(node) == pytest.approx(2 * 0.031)
