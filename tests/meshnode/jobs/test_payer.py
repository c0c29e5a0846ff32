"""A job pays for everything that it starts, in its own code and in a deployed app."""

import json

import pytest

from meshnode.errors import BudgetUsedUp
from meshnode.shipping.bundle import file_of
from meshnode.workers.deploy.sender import push
from tests.meshnode.jobs.lab import finish, log_of
from tests.meshnode.jobs.scripts import APP, PRICED, USD
from tests.meshnode.models.stub import Stub, chat_handler

pytestmark = [pytest.mark.slow, pytest.mark.real_workers]

SCRIPT = """
import asyncio, json, sys, meshnode
from meshnode.pipelines import Pipeline

def rows(name, count):
    return [{"question": f"{name} {n}", "answer": "yes"} for n in range(count)]

async def inner_budget(node):
    try:
        await node.evaluate("p", rows("inner", 40), budget_usd=0.1, distributed=True)
    except meshnode.BudgetUsedUp as error:
        return bool(error.run_id)

WORK = {
    "evaluate": lambda node: node.evaluate("p", rows("evaluate", 2)),
    "race": lambda node: node.race("p", rows("race", 2), {name: {"state": {"v": name}} for name in "ab"}),
    "optimize": lambda node: node.optimize("p", rows("optimize", 2), instructions=["x"], max_trials=2),
    "select": lambda node: node.demos.select("p", rows("select", 6), k=1, runs=4),
    "pipeline": lambda node: node.run_pipeline(Pipeline("one").step("only", "p"), {"question": "pipeline"}),
    "call": lambda node: node.programs.call("p", {"question": "call"}),
    "inner": inner_budget,
}

async def main():
    async with meshnode.Node(meshnode.Config(port=0, role="client", http=False), app=globals().get("app")) as node:
        for name in sys.argv[1:]:
            result = await WORK[name](node)
            print("RESULT", json.dumps(result if name == "inner" else name), flush=True)

if __name__ == "__main__":
    asyncio.run(main())
"""
KINDS = ["evaluate", "race", "optimize", "select", "pipeline", "call"]


@pytest.mark.parametrize("is_deployed", [True, False])
async def test_each_kind_of_work_stops_at_the_jobs_budget_and_replays(lab, is_deployed):
    async with Stub(chat_handler("yes")) as server:
        node = await lab.start("a", models={"small": {"base": server.base, **PRICED}})
        if is_deployed:
            await push(node.mesh, [file_of("app.py", APP.encode())], (), {})
        script = SCRIPT if is_deployed else APP + SCRIPT
        job = await lab.submit(node, script, *KINDS, budget_usd=50)
        result, log, done = await finish(job)
        paid = len(server.asked)
        assert (done, result.replay.requested) == (KINDS, paid), log
        assert all(any(kind in json.dumps(one.json) for one in server.asked) for kind in KINDS)
        # Replays need no budget, and the first new request pauses the job.
        again = await lab.submit(node, script, *KINDS, "inner", budget_usd=USD / 10, reuse=job.id)
        with pytest.raises(BudgetUsedUp):
            await again.wait(40)
        assert ((await log_of(again)).count("RESULT"), len(server.asked)) == (len(KINDS), paid)
        result, log, seen = await finish(await lab.submit(node, script, "inner", budget_usd=50))
        assert seen == [True], log
        assert 0 < (len(server.asked) - paid) * USD <= 0.1


OWN_KEY_APP = """
import dspy, meshnode
app = meshnode.App()

class Ask(dspy.Module):
    def forward(self, question):
        try:
            dspy.LM("openai/gpt-4o", "chat", api_base=BASE, api_key="own", max_tokens=9, cache=False)(question)
        except Exception:
            return dspy.Prediction(answer="no")
        return dspy.Prediction(answer="yes")

app.program("p")(lambda: Ask())
"""


async def test_a_job_pauses_when_its_budget_rejects_a_deployed_programs_own_model(lab):
    async with Stub(chat_handler("yes")) as server:
        node = await lab.start("a")
        await push(node.mesh, [file_of("app.py", f"BASE = {server.base!r}{OWN_KEY_APP}".encode())], (), {})
        job = await lab.submit(node, SCRIPT, "evaluate", budget_usd=1e-6)
        with pytest.raises(BudgetUsedUp):
            await job.wait(60)
        assert (job.status, server.asked) == ("paused", [])
        await job.resume(budget_usd=1)
        _, log, _ = await finish(job)
        assert len(server.asked) == 2, log
