"""Unmodified DSPy optimizers and vendor SDKs, recorded and replayed by the gateway of a job."""

from __future__ import annotations

import asyncio
import json
import random
from importlib.metadata import version
from pathlib import Path

import pytest

from benchmarks.jobs import model
from meshnode.core.config.vendors import VENDORS
from meshnode.models.limits.run_budget import budget_limit
from meshnode.models.limits.set_limit import commit_limit
from tests.acceptance.job_scripts import KILL_AFTER
from tests.meshnode.conftest import nodes  # noqa: F401 - fixture
from tests.meshnode.gateway.vendors import TEXT, vendor_response
from tests.meshnode.jobs.replay.conftest import RUN, Job, job  # noqa: F401 - fixture
from tests.meshnode.jobs.replay.conftest import vendor_job as vendor_job
from tests.meshnode.models.stub import RecordedRequest, Write, events, whole
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(600)  # each script imports several SDKs, which is slow under load

# The scripts import LiteLLM first: DSPy 3.4 imports it and the OpenAI SDK lazily, which can break later imports.
# Its threads can also see them half imported.
PRELOAD = "import litellm, openai\n" if version("dspy").startswith("3.4.") else ""
TUNE = PRELOAD + (Path(model.__file__).parent / "scripts" / "tune.py").read_text()
CLIENTS = """
import asyncio, json
import anthropic, litellm, openai, dspy

def user(text):
    return [{"role": "user", "content": text}]

async def asynchronous():
    chat = await openai.AsyncOpenAI().chat.completions.create(model="gpt-4o", messages=user("async"))
    other = await litellm.acompletion("openai/gpt-4o", user("async LiteLLM"))
    return [chat.choices[0].message.content, other.choices[0].message.content]

gpt, claude = openai.OpenAI(api_key="its own"), anthropic.Anthropic(api_key="its own")
message = {"model": "claude-sonnet-4-5", "max_tokens": 9}
with claude.messages.stream(messages=user("stream"), **message) as stream:
    texts = [stream.get_final_text()]
chunks = gpt.chat.completions.create(model="gpt-4o", messages=user("stream"), stream=True)
events = gpt.responses.create(model="gpt-4o", input="stream", stream=True)
texts += [
    "".join(chunk.choices[0].delta.content or "" for chunk in chunks),
    "".join(event.delta for event in events if event.type == "response.output_text.delta"),
    gpt.chat.completions.create(model="gpt-4o", messages=user("plain")).choices[0].message.content,
    gpt.responses.create(model="gpt-4o", input="plain").output_text,
    claude.messages.create(messages=user("plain"), **message).content[0].text,
    *asyncio.run(asynchronous()),
]
for name in ("openai/gpt-4o", "anthropic/claude-sonnet-4-5"):
    texts.append(litellm.completion(name, user("LiteLLM")).choices[0].message.content)
    for engine in ("auto", "litellm"):
        texts.append(dspy.LM(name, engine=engine, api_key="its own")(f"DSPy {engine}")[0])
assert gpt.embeddings.create(model="text-embedding-3-small", input="abc").data[0].embedding == [3, 1]
assert dspy.Embedder("openai/text-embedding-3-small")("abcd").tolist() == [4, 1]
print(json.dumps(texts))
"""
OTHER_VENDORS = """
import sys, litellm, dspy

for vendor in sys.argv[1:]:
    print(litellm.completion(f"{vendor}/org/tiny", [{"role": "user", "content": "LiteLLM"}]).choices[0].message.content)
    print(dspy.LM(f"{vendor}/org/tiny")("DSPy")[0])
"""
GEMINI = """
import litellm, dspy

name, messages = "gemini/gemini-2.5-flash", [{"role": "user", "content": "hi"}]
print(dspy.LM(name)("DSPy")[0])
print(litellm.completion(name, messages, max_tokens=9).choices[0].message.content)
print("".join(chunk.choices[0].delta.content or "" for chunk in litellm.completion(name, messages, stream=True)))
print(litellm.embedding("gemini/gemini-embedding-001", ["hi"]).data[0]["embedding"])
"""
EQUAL_REQUESTS = """
import asyncio, json, random, sys, time
from concurrent.futures import ThreadPoolExecutor
import litellm, dspy

jitter = random.SystemRandom().random
cached = dspy.LM("openai/small", temperature=1.0, engine=sys.argv[1], model_type="chat")
kinds = {
    "cached": lambda _: cached,
    "rollouts": lambda number: cached.copy(rollout_id=number % 4),
    "uncached": lambda _: cached.copy(cache=False),
}

def in_thread(kind, number):
    time.sleep(jitter() * 0.02)
    return kinds[kind](number)(kind)[0]

async def in_task(kind, number):
    await asyncio.sleep(jitter() * 0.02)
    return (await kinds[kind](number).acall(f"async {kind}"))[0]

async def tasks():
    return [await asyncio.gather(*(in_task(kind, number) for number in range(8))) for kind in kinds]

threads = [list(ThreadPoolExecutor(8).map(in_thread, [kind] * 8, range(8))) for kind in kinds]
print(json.dumps(threads + asyncio.run(tasks())))
"""


async def test_clients_reach_the_gateway_unchanged_and_replay(vendor_job: Job) -> None:
    vendor_job.server.answer_by(vendor_response)
    for _ in range(2):
        output, gateway = await vendor_job.output(CLIENTS)
        assert json.loads(output) == [TEXT] * 14
    assert gateway.report.replayed == len(vendor_job.server.asked) == 16
    assert [row.prediction["output"] for row in await vendor_job.rows()] == [TEXT] * 14 + [""] * 2


async def test_keys_of_compatible_vendors_go_through_the_gateway(job: Job) -> None:  # noqa: F811
    job.server.answer_by(vendor_response)
    vendors = [vendor for vendor in VENDORS.values() if vendor.compatible_base]
    secrets = {vendor.key_variables[0]: f"made-up-{vendor.name}" for vendor in vendors}
    secrets |= {vendor.base_variables[0]: job.server.base for vendor in vendors}
    for _ in range(2):
        output, gateway = await job.output(OTHER_VENDORS, *(vendor.name for vendor in vendors), **secrets)
        assert output.split().count(TEXT) == 2 * len(vendors)
    assert gateway.report.replayed == 2 * len(vendors)
    sent = [(one.headers["authorization"], one.json["model"]) for one in job.server.asked]
    assert sent == [(f"Bearer made-up-{vendor.name}", "org/tiny") for vendor in vendors for _ in range(2)]


async def test_geminis_own_api_goes_through_the_gateway_and_is_priced(job: Job) -> None:  # noqa: F811
    candidate = {"content": {"role": "model", "parts": [{"text": TEXT}]}, "finishReason": "STOP"}
    usage = {"promptTokenCount": 9, "candidatesTokenCount": 2, "totalTokenCount": 11}
    generated = {"candidates": [candidate], "usageMetadata": usage}
    embedded = {"embeddings": [{"values": [0.5]}]}
    job.server.answer_by(whole(200, generated), whole(200, generated), events(generated), whole(200, embedded))
    await commit_limit(job.node.mesh.state, budget_limit(RUN, 1))
    for _ in range(2):
        output, _ = await job.output(GEMINI, GEMINI_API_KEY="made-up-gemini", GEMINI_API_BASE=job.server.base)
        assert output.split() == [TEXT] * 3 + ["[0.5]"]
    methods = ["generateContent"] * 2 + ["streamGenerateContent?alt=sse", "batchEmbedContents"]
    assert [one.path.partition(":")[2] for one in job.server.asked] == methods
    assert {one.headers["x-goog-api-key"] for one in job.server.asked} == {"made-up-gemini"}
    assert not any(one.json.keys() & {"model", "method", "stream"} for one in job.server.asked)
    rows = (await job.rows())[:3]
    assert [(row.prediction["output"], row.account.uses[0].money) for row in rows] == [(TEXT, 7700)] * 3


@pytest.mark.parametrize("engine", ["auto", pytest.param("litellm", marks=pytest.mark.exhaustive)])
async def test_equal_dspy_requests_share_or_sample_as_intended_and_replay(job: Job, engine: str) -> None:  # noqa: F811
    first, _ = await job.output(EQUAL_REQUESTS, engine)
    again, gateway = await job.output(EQUAL_REQUESTS, engine)
    assert [len(set(texts)) for texts in json.loads(first)] == [1, 4, 8] * 2
    assert again == first
    assert (gateway.report.replayed, gateway.report.requested) == (26, 0)


@pytest.mark.parametrize(
    "optimizer", ["gepa", *(pytest.param(name, marks=pytest.mark.exhaustive) for name in ("mipro", "simba", "search"))]
)
async def test_a_killed_optimizer_pays_for_nothing_twice(vendor_job: Job, optimizer: str) -> None:
    async def respond(request: RecordedRequest, write: Write) -> None:
        await asyncio.sleep(random.random() * 0.02)
        await whole(200, model.response_to(request.path, request.json))(request, write)

    server = vendor_job.server
    server.answer_by(respond)
    async with vendor_job.attempt() as gateway:
        process = await vendor_job.python(gateway, TUNE, optimizer)
        await until(lambda: len(server.asked) >= KILL_AFTER or process.returncode is not None, within_s=120)
        process.kill()
        await process.communicate()
    _, resumed = await vendor_job.output(TUNE, optimizer)
    _, replayed = await vendor_job.output(TUNE, optimizer)
    assert resumed.report.replayed == resumed.report.recorded >= KILL_AFTER
    assert resumed.report.requested > 0
    assert not resumed.report.has_diverged
    assert (replayed.report.replayed, replayed.report.requested) == (len(server.asked), 0)
    assert len({(vendor_job.folder / f"home-{number}" / "best.json").read_text() for number in (2, 3)}) == 1
