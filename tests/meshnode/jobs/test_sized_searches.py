"""A job's searches fit what is left of its budget, and replay for free under any other budget."""

import pytest

from meshnode.jobs.replay.shared_attempt import SIZES_SEARCHES, ExchangeDecision, SharedAttempt
from tests.meshnode.integrations.dspy.ticket_router import Router
from tests.meshnode.jobs.lab import log_of
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.real_workers, pytest.mark.timeout(600)]

SCRIPT = """
import os, sys, time, dspy, meshnode
from meshnode.dspy import Optimize
app = meshnode.App()

@app.program("route")
def build():
    program = dspy.Predict("ticket -> team")
    program.lm = dspy.LM("openai/gpt-4o-mini", model_type="chat", max_tokens=8, cache=False)
    return program

scored = []

def metric(example, prediction):
    scored.append(example)
    while len(scored) > 8 and "gated" in sys.argv and not os.path.exists(os.environ["GATE"]):  # after the pricing
        time.sleep(0.02)
    return example.team == prediction.team

if __name__ == "__main__":
    rows = [{"ticket": f"{n} on topic{n % 4}", "team": f"team{n % 4}"} for n in range(int(sys.argv[2]))]
    if sys.argv[1] == "Optimize":
        train = [dspy.Example(one).with_inputs("ticket") for one in rows]
        optimizer = Optimize(metric, max_demos=4, max_trials=6, budget_usd=50)
        report = optimizer.compile(build(), trainset=train).report
        print("RESULT", report.held_out, report.complete)
    else:
        with meshnode.connect(app=app) as mesh:
            if sys.argv[1] == "optimize":
                found = mesh.optimize("route", rows, metric="exact@team", max_demos=4)
                print("RESULT", found.held_out, len(found.trials), found.warnings)
            else:
                chosen = mesh.demos.select("route", rows, metric="exact@team", k=4, runs=int(sys.argv[3]))
                print("RESULT", chosen.held_out, chosen.digest, chosen.warning)
"""


@pytest.fixture
async def host(lab):
    router = Router()
    yield await lab.start("a", models={"gpt-4o-mini": {"base": router.base}}), router
    router.close()


async def outcome(job):
    result, log = await job.wait(280), await log_of(job)
    assert result.exit_code == 0, log
    return result.replay, log, [line for line in log.splitlines() if line.startswith("RESULT")]


@pytest.mark.parametrize(("search", "later_usd"), [("Optimize", 5), ("optimize", None), ("select", 5)])
async def test_a_search_fits_the_jobs_budget_and_replays_under_another(lab, host, search, later_usd):
    node, router = host
    first = await lab.submit(node, SCRIPT, search, "4000", "2000", budget_usd=0.05)
    _, log, [found] = await outcome(first)
    assert "to fit the job's budget" in log
    assert ", score=100.0" in found
    paid = len(router.bodies)
    again = await lab.submit(node, SCRIPT, search, "4000", "2000", budget_usd=later_usd, reuse=first.id)
    replay, log, lines = await outcome(again)
    assert (lines, replay.replayed, len(router.bodies)) == ([found], paid, paid), log


async def test_the_members_of_a_sweep_share_its_budget(lab, host):
    (lab.folder / "project/script.py").write_text(SCRIPT)
    command = ["script.py", "Optimize", "{rows}"]
    sweep = await host[0].jobs.sweep(
        command, each={"rows": [4000, 4001]}, folder=lab.folder / "project", budget_usd=0.04
    )
    assert [one.status for one in (await sweep.wait(120)).members] == ["done"] * 2


async def test_asking_for_a_size_does_not_hide_that_the_job_recorded_no_response(lab, host):
    script = "from meshnode.jobs.startup._meshnode_redirect import first_size; assert first_size(b'key', None) == 1"
    result = await (await lab.submit(host[0], script, budget_usd=1)).wait(120)
    assert (result.exit_code, "no model response was recorded" in result.warning) == (0, True)


async def test_a_resumed_search_keeps_its_sample_and_may_spend_the_larger_budget(lab, host):
    job = await lab.submit(host[0], SCRIPT, "Optimize", "4000", "gated", budget_usd=0.005)
    async for text in job.logs(follow=True):
        if "to fit" in text:
            break
    await job.pause()
    await until(lambda: job.status == "paused")
    async for _ in job.logs(follow=True):  # until its script has ended
        pass
    lab.gate.touch()
    await job.resume(budget_usd=1)
    replay, log, [found] = await outcome(job)
    assert log.count("scored on 8 of") == 2
    assert found.endswith("True"), "every trial ran"
    assert replay.replayed == replay.recorded >= 8


async def test_a_job_of_an_earlier_release_replays_without_a_sample(lab, host, monkeypatch):
    async def as_in_earlier_releases(_):
        pass

    node, router = host
    with monkeypatch.context() as patch:
        patch.setattr(SharedAttempt, "allow_sizing", as_in_earlier_releases)
        first = await lab.submit(node, SCRIPT, "select", "60", "32", budget_usd=5)
        _, _, found = await outcome(first)
    paid = len(router.bodies)
    _, log, lines = await outcome(await lab.submit(node, SCRIPT, "select", "60", "32", budget_usd=0.01, reuse=first.id))
    assert (lines, len(router.bodies)) == (found, paid), log


async def test_optimize_keeps_the_search_version_of_its_job(lab, host, monkeypatch):
    async def as_in_0_7(self):
        await self.exchange(ExchangeDecision(self._attempt.run_id, SIZES_SEARCHES, b""))

    script = """
import sys, dspy
from meshnode.dspy import Optimize
from meshnode.optimization import request
if "old" in sys.argv:
    request.SEARCH_VERSION = 5

class Route(dspy.Module):
    def __init__(self):
        self.step = dspy.Predict("ticket -> team")

    def forward(self, text):
        return self.step(ticket=text)

dspy.configure(lm=dspy.LM("openai/gpt-4o-mini", model_type="chat", max_tokens=8, cache=False))
train = [dspy.Example(text=f"{n} on topic{n % 4}", team=f"team{n % 4}").with_inputs("text") for n in range(12)]
best = Optimize(lambda *_: 1.0, max_demos=2, max_trials=4).compile(Route(), trainset=train)
print("RESULT", best.step.demos)
"""
    node, router = host
    with monkeypatch.context() as patch:
        patch.setattr(SharedAttempt, "allow_sizing", as_in_0_7)
        first = await lab.submit(node, script, "old")
        _, _, found = await outcome(first)
    paid = len(router.bodies)
    _, log, lines = await outcome(await lab.submit(node, script, reuse=first.id))
    assert (lines, len(router.bodies)) == (found, paid), log
    assert "start a new job" in log
    _, log, _ = await outcome(await lab.submit(node, script))
    assert "start a new job" not in log
