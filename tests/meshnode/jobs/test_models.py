"""Model requests of submitted jobs: the budget, and replay after the host is lost."""

import json
import sqlite3
from contextlib import closing, suppress

import pytest

from meshnode.errors import MeshError
from meshnode.evaluation.spending import spent_on
from meshnode.jobs.replay import attempt_gateway
from meshnode.models.request_types import Call, Origin
from tests.meshnode.jobs.lab import log_of, started
from tests.meshnode.jobs.replay.conftest import sample
from tests.meshnode.models.stub import Stub, silence
from tests.support.waiting import until

pytestmark = pytest.mark.slow

#: Each prompt depends on the previous response and on an unseeded random number.
CHAIN = """
import json, os, random, urllib.request

texts = [""]
for _ in range(20):
    messages = [{"role": "user", "content": f"{texts[-1]} {random.random()}"}]
    body = json.dumps({"model": "gpt-4o", "max_tokens": 2, "messages": messages}).encode()
    headers = {"authorization": "Bearer " + os.environ["OPENAI_API_KEY"]}
    request = urllib.request.Request(os.environ["OPENAI_BASE_URL"] + "/chat/completions", body, headers)
    texts.append(json.load(urllib.request.urlopen(request))["choices"][0]["message"]["content"])
print(json.dumps(texts[1:]))
"""


async def test_a_job_pauses_at_its_budget_and_resumes_without_paying_again(lab):
    async with Stub(sample) as server:
        node = await lab.start("a", models={"gpt-4o": {"base": server.base, "price_input": 1e3, "price_output": 1e3}})
        job = await lab.submit(node, CHAIN, budget_usd=0.2)
        await until(lambda: job._record().status not in ("queued", "running"))
        assert job._record().status == "paused"
        assert 0 < (await spent_on(node.mesh, job.id)).usd <= 0.2
        assert "Error" not in await log_of(job)
        paid = len(server.asked)
        await job.resume(budget_usd=5)
        result = await job.wait()
    assert (result.exit_code, result.replay.replayed, len(server.asked)) == (0, paid, 20)


async def test_a_job_is_not_done_if_its_budget_rejected_a_request_on_another_host(lab):
    async with Stub(sample) as server:
        node = await lab.start("a", models={"gpt-4o": {"base": server.base, "price_input": 1e3, "price_output": 1e3}})
        hosts = {"a": node, "b": await lab.start("b")}
        job = await lab.submit(node, budget_usd=0.01)
        await started(job)
        del hosts[(await job.progress()).owner]
        body = json.dumps({"max_tokens": 100, "messages": [{"role": "user", "content": "?"}]}).encode()
        with suppress(MeshError):
            await hosts.popitem()[1].models.ask(Call("gpt-4o", "chat", body, origin=Origin(run=job.id)))
        lab.gate.touch()
        await until(lambda: job._record().status not in ("queued", "running"))
        assert (job._record().status, server.asked) == ("paused", [])
        await job.resume(budget_usd=5)
        result = await job.wait()
    assert (result.exit_code, result.attempts) == (0, 2)


async def test_a_job_with_its_own_key_loses_only_the_request_in_flight_with_its_host(lab, monkeypatch):
    monkeypatch.setattr(attempt_gateway, "FINISH_S", 0)  # a real crash would not wait
    async with Stub(*[sample] * 10, silence, sample) as server:
        for name in "abc":
            node = await lab.start(name)
        secrets = {"OPENAI_API_KEY": "made-up-key-of-the-job", "OPENAI_BASE_URL": server.base}
        run_id = (await lab.submit(node, CHAIN, secrets=secrets)).id
        await until(lambda: len(server.asked) == 11)
        await lab.nodes.crash((await (await node.jobs.get(run_id)).progress()).owner)
        job = await next(iter(lab.nodes.running.values())).jobs.get(run_id)
        result = await job.wait()
    assert (result.exit_code, result.replay.replayed, result.replay.has_diverged) == (0, 10, False)
    assert len(server.asked) == 21
    assert server.asked[10].body == server.asked[11].body
    (output,) = (line for line in (await log_of(job)).splitlines() if line.startswith('["'))
    assert len(set(json.loads(output))) == 20


async def test_a_reuse_shares_the_rows_in_each_store_and_outlives_the_earlier_job(lab):
    def stored(name):
        with closing(sqlite3.connect(lab.folder / f"{name}.db")) as connection:
            return connection.execute("SELECT count(*) FROM meshnode_finished").fetchone()[0]

    async with Stub(sample) as server:
        await lab.start("a", models={"gpt-4o": {"base": server.base}})
        first = await lab.submit(await lab.start("b"), CHAIN)
        await first.wait()
        node = await lab.start("c")
        second = await lab.submit(node, CHAIN, reuse=first.id)
        assert (await second.wait()).replay.replayed == 20
        assert [stored(name) for name in "ab"] == [20, 20]
        await first.delete()
        await until(lambda: first.id not in lab_runs(lab, "a") | lab_runs(lab, "b"))
        third = await lab.submit(node, CHAIN, reuse=second.id)
        assert (await third.wait()).replay.replayed == len(server.asked) == 20


def lab_runs(lab, name):
    with closing(sqlite3.connect(lab.folder / f"{name}.db")) as connection:
        return {run_id for (run_id,) in connection.execute("SELECT run_id FROM meshnode_runs")}
