"""The bound of docs/model-requests.md on the billed attempts for one request, counted at a mock vendor."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest

from meshnode.errors import MeshError, RemoteError, Unreachable
from meshnode.jobs.replay import sender
from meshnode.jobs.replay.probes import PROMPT, minimal_probe
from meshnode.models.middleware import attempt_limit
from meshnode.models.middleware.hedging import Hedges
from meshnode.models.middleware.retry import ModelRetryPolicy
from meshnode.models.request_types import Call
from tests.meshnode.jobs.replay.conftest import Job, chat, sample
from tests.meshnode.models.stub import USAGE, Stub, chunk, events, raw, whole
from tests.meshnode.models.stub_node import node as node_with_workers
from tests.support.waiting import until

BOUND = 8
POLICY = ModelRetryPolicy(first_pause_s=0.001, longest_pause_s=0.001)
ERROR = {"error": {"message": "The model produced invalid content.", "type": "server_error"}}
FAILURES = {
    "500": whole(500, ERROR),
    "billed": whole(200, {**ERROR, "usage": USAGE}),
    "cut-off": raw(b"HTTP/1.1 200 OK\r\ncontent-length: 99\r\n\r\n{", then_close=True),
}


@pytest.fixture
def job(job: Job, monkeypatch: pytest.MonkeyPatch) -> Job:
    """With the gateway's usual number of attempts."""
    monkeypatch.setattr(sender, "MAX_PAUSE_S", 0.02)
    job.node.models._dispatcher.retry_policy = POLICY
    return job


def failing_on_poison(failure: Any) -> Any:
    async def handler(request: Any, write: Any) -> None:
        await (failure if b"poison" in request.body else sample)(request, write)

    return handler


def attempts(*servers: Stub) -> int:
    return sum(b"poison" in one.body for server in servers for one in server.asked)


@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize("failure", FAILURES)
async def test_a_bad_request_reaches_the_script_within_the_bound(job: Job, failure: str, is_first: bool) -> None:
    job.server.answer_by(failing_on_poison(FAILURES[failure]))
    async with job.attempt() as gateway:
        if not is_first:
            await chat(gateway)
        for _ in range(6):
            assert (await chat(gateway, "poison")).status_code >= 500
        assert (await chat(gateway)).status_code == 200
    assert POLICY.attempts < attempts(job.server) <= BOUND


SCRIPT = """
import os, sys, dspy, openai
base = sys.argv[1] or os.environ["OPENAI_BASE_URL"]
lm = dspy.LM("openai/small", api_base=base, api_key=os.environ["OPENAI_API_KEY"], model_type="chat", num_retries=2)
client = openai.OpenAI(base_url=base, max_retries=2)
lm("fine")
chat = lambda text: client.chat.completions.create(model="small", messages=[{"role": "user", "content": text}])
for text, ask in (("poison 1", lm), ("poison 2", chat)):
    for row_attempt in range(2):
        try:
            ask(text)
        except (dspy.LMServerError, openai.InternalServerError):
            print("failed")
"""


@pytest.mark.slow
@pytest.mark.parametrize("is_named", [False, True])
async def test_the_retries_of_sdks_and_scripts_add_nothing(job: Job, is_named: bool) -> None:
    async with Stub(sample) as own:
        server = own if is_named else job.server
        server.answer_by(failing_on_poison(FAILURES["500"]))
        output, _ = await job.output(SCRIPT, own.base if is_named else "")
    assert output.split() == ["failed"] * 4
    for text in (b"poison 1", b"poison 2"):
        assert sum(text in one.body for one in server.asked) == (5 if is_named else BOUND)


@pytest.mark.parametrize("is_first", [True, False])
async def test_a_long_outage_is_waited_out_within_the_bound(job: Job, is_first: bool) -> None:
    async with job.attempt() as gateway:
        if not is_first:
            await chat(gateway, "earlier")
        job.server.answer_by(FAILURES["billed"])
        request = asyncio.create_task(chat(gateway, "poison"))
        await until(lambda: sum(PROMPT.encode() in one.body for one in job.server.asked) >= 2, "minimal probes")
        assert "outage" in gateway.waiting
        job.server.answer_by(sample)
        assert (await request).status_code == 200
    assert attempts(job.server) == 6
    assert sum(b"earlier" in one.body for one in job.server.asked) <= 2, "a probe that is billed in vain is dropped"


async def test_failover_and_hedging_stay_within_the_bound(job: Job, nodes: Any, monkeypatch) -> None:
    monkeypatch.setattr(Hedges, "after_s", 0.0)
    async with Stub(failing_on_poison(FAILURES["500"])) as first, Stub(failing_on_poison(FAILURES["500"])) as second:
        for name, server in (("b", first), ("c", second)):
            await nodes.start(name, models={"twice": {"base": server.base, "hedge": True}})
        await until(lambda: len(job.node.models._dispatcher.endpoints_of("twice")) == 2)
        async with job.attempt() as gateway:
            for _ in range(6):
                assert (await chat(gateway, "poison", model="twice")).status_code == 500
    assert min(attempts(first), attempts(second)) > 0
    assert attempts(first, second) <= BOUND + 5 + 1


async def test_outside_a_job_each_repeat_costs_one_attempt_until_the_request_is_blamed(job: Job, monkeypatch) -> None:
    job.server.answer_by(failing_on_poison(FAILURES["500"]))
    models, counts = job.node.models, []
    poison = Call("small", "chat", b'{"messages": [{"role": "user", "content": "poison"}]}')
    for _ in range(6):  # as the attempts of a row do, while other rows succeed
        response = await models.ask(poison)
        await models.chat("small", "fine")
        counts.append(attempts(job.server))
    assert counts == [4, 5, 6, 7, 7, 7]
    assert (response.status, json.loads(response.body)) == (500, ERROR)
    job.server.answer_by(sample)
    monkeypatch.setattr(attempt_limit, "HOLD_S", 0.0)
    assert (await models.ask(poison)).status == 200


@pytest.mark.slow
async def test_the_attempts_of_a_row_stay_within_the_bound(monkeypatch) -> None:
    monkeypatch.setattr("meshnode.evaluation.outages.UNCONFIRMED_WAIT_S", 0)  # each retry then is one more
    rows = [{"question": question, "answer": "x"} for question in ("fine", "poison", "good")]
    async with Stub(failing_on_poison(FAILURES["500"])) as server, node_with_workers(server) as node:
        with pytest.raises(MeshError, match="keeps failing on example 1"):
            await node.evaluate("waits", rows, metric="exact", wait_out_outages=True)
    assert POLICY.attempts < attempts(server) <= BOUND


async def test_a_request_that_crashes_its_server_is_not_retried_afresh(job: Job) -> None:
    async def crash(request: Any, write: Any) -> None:
        job.server._server.close()
        await FAILURES["cut-off"](request, write)

    models = job.node.models
    models._dispatcher.retry_policy = ModelRetryPolicy(outage_s=0.01, first_pause_s=0.001)
    job.server.answer_by(crash)
    with pytest.raises(Unreachable):
        await models.chat("small", "poison")
    async with job.server:
        job.server.answer_by(FAILURES["500"])
        models.own["small"].try_again()  # or its circuit breaker would stop the retries
        with pytest.raises(RemoteError):
            await models.chat("small", "poison")
    assert attempts(job.server) == 2


async def test_a_stream_that_the_request_broke_does_not_restart_the_job(job: Job) -> None:
    job.server.answer_by(events(chunk("half"), {"error": {"code": "bio_policy", "message": "no"}}, pause_s=0.05))
    async with job.attempt() as gateway:
        assert '"error"' in (await chat(gateway, "poison", stream=True)).text
    assert attempts(job.server) == 1


@pytest.mark.parametrize(
    ("form", "fields"),
    [
        ("messages", {"system": "poison", "messages": ["poison"], "max_tokens": 64000, "thinking": {}}),
        ("responses", {"previous_response_id": "poison", "max_output_tokens": 64000}),
        ("embeddings", {"input": ["poison"]}),
        ("completions", {"prompt": "poison"}),
        ("rerank", {"query": "poison", "documents": ["poison"]}),
        ("gemini", {"method": "generateContent", "contents": ["poison"]}),
        ("gemini", {"method": "batchEmbedContents", "requests": [{"model": "m", "content": "poison"}]}),
        ("ollama", {"route": "chat", "messages": ["poison"]}),
    ],
)
def test_every_format_has_a_minimal_probe(form: Any, fields: dict[str, Any]) -> None:
    body = minimal_probe(Call("m", form, json.dumps({"model": "m", **fields}).encode())).body.decode()
    assert PROMPT in body
    assert not any(text in body for text in ("poison", "64000", "thinking"))


async def test_one_bad_prompt_is_not_called_an_outage(job: Job) -> None:
    job.server.answer_by(failing_on_poison(FAILURES["500"]))
    reasons = set()
    async with job.attempt() as gateway:
        await chat(gateway)
        request = asyncio.create_task(chat(gateway, "poison"))
        while not request.done():
            reasons.add((gateway.waiting or "").partition(":")[0])
            await asyncio.sleep(0)
    assert request.result().status_code == 500
    assert "checking for an outage" in reasons
    assert "waiting out an outage" not in reasons
