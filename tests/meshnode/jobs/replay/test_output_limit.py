"""Requests whose worst case exceeds a job's budget."""

import asyncio
import json

import pytest

from meshnode.errors import BudgetUsedUp, Unreachable
from meshnode.evaluation.spending import spent_on
from meshnode.models.limits.output_limit import least_output, with_output_limit
from meshnode.models.limits.request_profile import profile_of
from meshnode.models.limits.run_budget import budget_limit
from meshnode.models.limits.set_limit import commit_limit
from meshnode.models.request_types import Call
from tests.meshnode.jobs.replay.conftest import RUN, chat
from tests.meshnode.jobs.replay.pending_requests import HELLO, gated, stop
from tests.meshnode.jobs.replay.vendors import post
from tests.meshnode.models.stub import chat_handler, chunk, completion, events
from tests.support.waiting import until

CUT = [{"index": 0, "finish_reason": "length", "message": {"content": "half"}, "delta": {}}]


@pytest.mark.parametrize(
    ("form", "body"),
    [
        ("chat", {}),
        ("chat", {"max_tokens": 9000, "max_completion_tokens": 8000}),
        ("messages", {"max_tokens": 9000}),
        ("responses", {}),
        ("gemini", {"generationConfig": {"temperature": 1}}),
        ("ollama", {"options": {"num_predict": -1}}),
        ("completions", {"inferenceConfig": {"maxTokens": 9000}}),
    ],
)
def test_each_format_gets_the_limit_in_its_own_field(form, body):
    lowered = with_output_limit(Call("m", form, json.dumps(body).encode()), 100, is_openai=True)
    assert profile_of(lowered).max_output == 100


def test_the_limit_stays_above_the_budget_for_thinking():
    assert least_output(Call("m", "messages", b'{"thinking": {"type": "enabled", "budget_tokens": 2000}}')) > 2000


@pytest.mark.slow
async def test_concurrent_requests_get_lower_limits_and_replay_by_their_own(job):
    await commit_limit(job.node.mesh.state, budget_limit(RUN, 1))
    for _ in range(2):
        async with job.attempt() as gateway:
            requests = (chat(gateway, str(n), max_tokens=64_000, stream=n % 2 == 0) for n in range(12))
            assert all("sample" in one.text for one in await asyncio.gather(*requests))
    assert gateway.report.replayed == len(job.server.asked) == 12
    assert all(500 < one.json["max_tokens"] < 1000 for one in job.server.asked)


@pytest.mark.slow
@pytest.mark.parametrize("stream", [False, True])
async def test_a_cut_response_pauses_the_job_and_is_never_delivered(job, stream):
    await commit_limit(job.node.mesh.state, budget_limit(RUN, 1))
    end = {"choices": CUT, "usage": {"prompt_tokens": 10, "completion_tokens": 600}}
    cut = events(chunk("half"), chunk(**end), "[DONE]") if stream else completion("", **end)
    job.server.answer_by(cut, chat_handler("whole"))
    async with job.attempt() as gateway:
        request = asyncio.create_task(chat(gateway, max_tokens=64_000, temperature=0, stream=stream))
        error = await gateway.interrupted()
        await stop(request)
    assert (type(error), "output tokens" in str(error), await job.rows()) == (BudgetUsedUp, True, [])
    assert (await spent_on(job.node.mesh, RUN)).usd > 0
    await commit_limit(job.node.mesh.state, budget_limit(RUN, 100))
    async with job.attempt() as gateway:
        assert "whole" in (await chat(gateway, max_tokens=64_000, temperature=0, stream=stream)).text
    assert job.server.asked[-1].json["max_tokens"] == 64_000


@pytest.mark.slow
async def test_a_named_url_gets_a_lower_limit_unless_the_request_is_signed(job):
    await commit_limit(job.node.mesh.state, budget_limit(RUN, 0.05))
    url, body = f"{job.server.base}/chat/completions", {**HELLO, "max_tokens": 16_000, "stream": True}
    async with job.attempt() as gateway:
        assert "sample" in (await post(gateway, url, body)).text
        signed = asyncio.create_task(post(gateway, url, body, {"authorization": "AWS4-HMAC-SHA256 made-up"}))
        assert isinstance(await gateway.interrupted(), BudgetUsedUp)
        await stop(signed)
    assert [4000 < one.json["max_tokens"] < 5000 for one in job.server.asked] == [True]


async def test_a_client_that_times_out_while_the_budget_delays_it_interrupts_the_job(job):
    await commit_limit(job.node.mesh.state, budget_limit(RUN, 1))
    job.server.answer_by(gated(gate := asyncio.Event()))
    async with job.attempt() as gateway:
        requests = [asyncio.create_task(chat(gateway, str(n), max_tokens=64_000)) for n in range(2)]
        await until(lambda: gateway.delay, "the delay to be reported")
        assert "a budget of" in gateway.delay
        for request in requests:
            await stop(request)
        assert isinstance(await gateway.interrupted(), Unreachable)
        gate.set()


async def test_a_request_that_waits_for_the_budget_is_not_sent_after_a_stop(job):
    await commit_limit(job.node.mesh.state, budget_limit(RUN, 1))
    job.server.answer_by(gated(gate := asyncio.Event()))
    async with job.attempt() as gateway:
        requests = [asyncio.create_task(chat(gateway, str(n), max_tokens=64_000)) for n in range(3)]
        await until(lambda: job.server.in_flight == 1 and sum(job.node.models.limits.waiting().values()) == 2)
        gateway.stop_spending()
        gate.set()
        await until(lambda: not gateway.has_requests)
        for request in requests:
            request.cancel()
        await asyncio.gather(*requests, return_exceptions=True)
    assert len(job.server.asked) == len(await job.rows()) == 1
