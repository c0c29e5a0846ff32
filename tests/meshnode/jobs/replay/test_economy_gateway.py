"""Economy mode in a job's gateway, with real sockets."""

import pytest

from meshnode.jobs.economy import mode
from meshnode.models.limits.run_budget import budget_limit
from meshnode.models.limits.set_limit import commit_limit
from tests.meshnode.jobs.replay.conftest import RUN, chat
from tests.meshnode.jobs.replay.vendors import post
from tests.meshnode.models.stub import chat_handler, completion, silence, whole

pytestmark = pytest.mark.slow
GPT = "gpt-6.1-sol"
# DSPy 3.4 imports the OpenAI SDK lazily, which breaks its own later import of LiteLLM.
SLOW_EXAMPLE = """
import openai, dspy
lm = dspy.LM("openai/gpt-6.1-sol", model_type="chat", cache=False, timeout=77)
print(len(dspy.utils.parallelizer.ParallelExecutor(2, timeout=0.01, disable_progress_bar=True).execute(lm, ["hi"])))
"""


@pytest.fixture
async def job(job, nodes):
    job.node = await nodes.start("b", models={GPT: {"base": job.server.base}})
    job.options = {"flex_for_s": 3600.0}
    return job


def tiers(job):
    return [one.json.get("service_tier") for one in job.server.asked]


async def test_a_refused_request_falls_back_with_a_lowered_limit_and_replays_without_the_option(job, monkeypatch):
    monkeypatch.setattr(mode, "FLEX_PAUSES_S", (0.0,))
    await commit_limit(job.node.mesh.state, budget_limit(RUN, 0.1))
    job.server.answer_by(whole(429, {}), whole(429, {}), chat_handler("yes"))
    for job.options in ({"flex_for_s": 3600.0}, {}):
        async with job.attempt() as gateway:
            for stream in (False, True):
                assert "yes" in (await chat(gateway, model=GPT, max_tokens=64_000, stream=stream)).text
    assert (tiers(job), gateway.report.replayed) == (["flex", "flex", None, "flex"], 2)
    assert all(one.json["max_completion_tokens"] < 10_000 for one in job.server.asked)


async def test_a_named_server_gets_flex_unless_the_request_is_signed(job):
    body, url = {"model": GPT, "messages": []}, f"{job.server.base}/chat/completions"
    job.server.answer_by(completion("yes"))
    async with job.attempt() as gateway:
        for headers in ({"authorization": "Bearer mine"}, {"authorization": "AWS4-HMAC-SHA256 Signature=1"}):
            assert (await post(gateway, url, body, headers)).status_code == 200
    assert tiers(job) == ["flex", None]


async def test_dspy_states_its_timeout_and_does_not_resubmit(job, monkeypatch):
    stated, timeout_s = [], mode._timeout_s
    monkeypatch.setattr(mode, "_timeout_s", lambda headers: stated.append(timeout_s(headers)) or 4.0)

    async def queue_flex(request, write):
        await (silence if request.json.get("service_tier") else completion("yes"))(request, write)

    job.server.answer_by(queue_flex)
    output, _ = await job.output(SLOW_EXAMPLE)
    assert (output.strip(), stated, tiers(job).count(None)) == ("1", [77.0], 1)
