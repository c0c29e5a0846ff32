"""A job's remote programs: their hosts, their state, their model requests and their demo selections."""

import asyncio

import pytest

from tests.meshnode.jobs.lab import finish
from tests.meshnode.jobs.replay.conftest import sample
from tests.meshnode.jobs.scripts import ASK
from tests.meshnode.models.stub import Stub, whole

pytestmark = [pytest.mark.slow, pytest.mark.real_workers]

APP = """
import uuid, meshnode
app = meshnode.App()
STYLE = sys.argv[1]

@app.program("p", timeout_s=3)
def build():
    def run(inputs, session):
        ask(f"{inputs['n']} {uuid.uuid4()}")
        print("working on", inputs["n"], "GATE" in os.environ)
        return {"answer": STYLE, "text": session.models.chat("small", str(inputs["n"])).text}
    return run

def evaluate(mesh, **options):
    result = mesh.evaluate("p", [{"n": n, "answer": STYLE} for n in range(4)], **options)
    print("RESULT", json.dumps([result.score, [one.prediction for one in result.results]]))

if __name__ == "__main__":
    with meshnode.connect(app=app, workers=1) as mesh:
        evaluate(mesh, distributed=True)
"""
DSPY = """
import json, os, dspy, meshnode
app = meshnode.App()
STYLE, VENDOR = "plain", dspy.LM("openai/small", cache=False)

class Question(dspy.Signature):
    "Answer it."
    question: str = dspy.InputField()
    answer: str = dspy.OutputField(desc="one word")

SHARED = dspy.Predict(Question)

class QA(dspy.Module):
    def __init__(self):
        self.predict = dspy.ChainOfThought(Question)

    def forward(self, question):
        VENDOR(f"{question} {SHARED.demos}"), dspy.LM("mesh/small")(question)
        return dspy.Prediction(style=STYLE, pid=os.getpid())

@app.program("qa")
def build():
    return QA()

if __name__ == "__main__":
    with meshnode.connect(app=app) as mesh:
        program = mesh.remote("qa")
        for n, STYLE in enumerate(("plain", "careful", "plain")):
            seen = program(question=str(n))
            print("RESULT", json.dumps([seen.style, seen.pid != os.getpid()]))
"""
SELECT = """
import asyncio, meshnode
app = meshnode.App()

@app.program("p")
def build():
    def run(inputs, session, state=None):
        ask(f"{inputs['question']} {state}")
        return {"answer": "yes"}
    return run

async def main():
    async with meshnode.Node(meshnode.Config(port=0, role="client", http=False), app=app) as node:
        chosen = await node.demos.select("p", [{"question": f"q{n}", "answer": "yes"} for n in range(8)], k=2, runs=8)
        print("RESULT", json.dumps([chosen.decided, chosen.fault_tolerance, chosen.reason, chosen.round_id]))

if __name__ == "__main__":
    asyncio.run(main())
"""


async def test_remote_requests_outlast_an_outage_and_replay_and_changed_globals_apply(lab):
    ends_at = []

    async def after_an_outage(request, write):
        ends_at.append((now := asyncio.get_running_loop().time()) + 5)
        await (sample if now > ends_at[0] else whole(503, {"error": {"message": "overloaded"}}))(request, write)

    async with Stub(after_an_outage) as server:
        node = await lab.start("a", models={"small": {"base": server.base}})
        await lab.start("b", tags={"gpu": "yes"})
        first = await lab.submit(node, ASK + APP, "careful", tags={"gpu": "yes"})
        result, log, [remote] = await finish(first)
        assert (remote[0], result.replay.requested) == (100, 8), log
        assert all(f"[b] working on {n} True" in log for n in range(4)), log
        script = ASK + APP + "        STYLE = 'changed'\n        evaluate(mesh)"
        result, log, [replayed, local] = await finish(await lab.submit(node, script, "careful", reuse=first.id))
    assert (replayed, local[0], result.replay.replayed, result.replay.requested) == (remote, 100, 8, 8), log


async def test_a_dspy_call_is_remote_exactly_while_the_scripts_globals_match(lab):
    async with Stub(sample) as server:
        node = await lab.start("a", models={"small": {"base": server.base}})
        result, log, seen = await finish(await lab.submit(node, DSPY))
    assert (seen, result.replay.requested) == ([["plain", True], ["careful", False], ["plain", True]], 6), log
    assert "the variable STYLE differs" in log


async def test_a_selection_replays_its_decision_on_fewer_hosts(lab):
    async with Stub(sample) as server:
        node = await lab.start("a", models={"small": {"base": server.base}}, tags={"only": "a"})
        for name in "bcd":
            await lab.start(name)
        first = await lab.submit(node, ASK + SELECT)
        _, log, [chosen] = await finish(first)
        assert chosen[:2] == ["mesh", "crash-tolerant"], log
        result, log, [again] = await finish(await lab.submit(node, ASK + SELECT, reuse=first.id, tags={"only": "a"}))
    assert (again, result.replay.requested, result.replay.replayed) == (chosen, 0, len(server.asked)), log


async def test_a_selection_is_made_again_for_another_model(lab):
    async with Stub(sample) as server:
        file, jobs, requested = lab.folder / "models.toml", [], []
        file.write_text("")
        node = await lab.start("a", models_file=file)
        for model in ("3b", "70b", "70b"):
            file.write_text(f'[models.small]\nbase = "{server.base}"\nmodel = "{model}"')
            await node.models.reload()
            jobs.append(await lab.submit(node, ASK + SELECT, reuse=jobs[-1].id if jobs else None))
            requested.append((await finish(jobs[-1]))[0].replay.requested > 0)
    assert requested == [True, True, False]
