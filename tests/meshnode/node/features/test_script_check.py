"""Outside a job, a global that the script has changed gives the script's own result, or a refusal that names it."""

import asyncio
import os
import sys

import pytest

import meshnode
from meshnode.errors import InvalidInput, MeshError
from meshnode.pipelines import Pipeline
from meshnode.programs.app import load_app
from meshnode.programs.app_import import MAIN_AGAIN
from meshnode.programs.tasks.run_code import RunCode
from tests.support.waiting import until

APP = """
import logging, os, meshnode
app = meshnode.App()
log = logging.getLogger(__name__)
THRESHOLD, WANTED, UNIT, TABLE = 0, "high", "m", None

def grade(inputs, state=None):
    log.debug("grading")
    return {"answer": "high" if inputs["points"] >= THRESHOLD else "low", "pid": os.getpid()}

app.program("grade")(lambda: grade)
app.metric("wanted")(lambda example, prediction: prediction["answer"] == WANTED)

@app.program("lazy")
def build():
    global TABLE
    TABLE = [1]
    return lambda inputs: {"answer": TABLE[0], "pid": os.getpid()}
"""
TOOL = """
@app.tool
def unit() -> str:
    return UNIT

app.program("measure")(lambda: lambda inputs, session: {"answer": session.tools.unit()})
"""
DSPY = """
import dspy

class Grade(dspy.Module):
    def forward(self, points):
        return dspy.Prediction(**grade({"points": points}))

app.program("module")(Grade)
"""
BUILT = """
import dspy
OPTIONS, BUILDS = {"limit": 0, "model": "mesh/0"}, []

app.lm(lambda: dspy.LM(OPTIONS["model"]))
app.metric("judge")(lambda example, prediction: dspy.settings.lm.model == example["model"])

@app.program("limit")
def build_limit():
    BUILDS.append(limit := OPTIONS["limit"])
    return lambda inputs: {"answer": "high" if inputs["points"] >= 15 + limit else "low", "limit": limit}

@app.program("model")
class Model(dspy.Module):
    def forward(self):
        return dspy.Prediction(answer=dspy.settings.lm.model)

@app.program("setting")
def build_setting():
    value = dspy.settings.get("threshold", 0)
    return lambda inputs: {"answer": str(value)}
"""
ROWS = [{"points": points, "answer": "high" if points >= 15 else "low"} for points in range(20)]


def load(folder, source=APP):
    (folder / "tune.py").write_text(source)
    return load_app(f"{folder}/tune.py:app"), sys.modules[MAIN_AGAIN]


def ran_here(result):
    return {row.prediction["pid"] == os.getpid() for row in result.results}


@pytest.mark.parametrize("where", ["own workers", "another node", "another node, and no own workers"])
async def test_a_changed_global_keeps_the_program_in_the_script(nodes, tmp_path, where):
    app, script = load(tmp_path)
    if where == "own workers":
        node = await nodes.start("script", app=app, workers=1)
    else:
        await nodes.start("host", app=app, workers=1)
        workers = 1 if where == "another node" else 0
        node = await nodes.start("script", app=app, role="client", workers=workers)
        await until(lambda: any(one.slots for one in node.members()), "the host's slots")
    unchanged = await node.evaluate("grade", ROWS, metric="exact")
    assert (unchanged.score, ran_here(unchanged)) == (25, {False})

    script.THRESHOLD = 15
    changed = await node.evaluate("grade", ROWS, metric="exact")
    assert (changed.score, ran_here(changed)) == (100, {True})
    assert (await node.programs.call("grade", ROWS[0])).prediction["answer"] == "low"
    assert (await node.run_pipeline(Pipeline("p").step("only", "grade"), ROWS[0])).steps["only"].output[
        "answer"
    ] == "low"
    assert (await node.optimize("grade", ROWS, metric="exact", max_trials=2)).base_score == 100
    assert set((await node.demos.select("grade", ROWS, k=2)).scores) == {1}
    with pytest.raises(InvalidInput, match="the variable THRESHOLD differs"):
        await node.evaluate("grade", ROWS, metric="exact", distributed=True)
    for submit in (node.detached.evaluate, node.detached.optimize, node.detached.select_demos):
        with pytest.raises(InvalidInput, match="the variable THRESHOLD differs"):
            await submit("grade", ROWS, metric="exact")

    script.THRESHOLD = 0
    assert ran_here(await node.evaluate("grade", ROWS, metric="exact")) == {False}


async def test_only_what_a_run_reads_counts(nodes, tmp_path):
    app, script = load(tmp_path)
    node = await nodes.start("script", app=app, workers=1)
    script.WANTED = "low"
    assert ran_here(await node.evaluate("grade", ROWS, metric="exact")) == {False}
    assert (await node.evaluate("grade", ROWS, metric="wanted")).score == 0
    script.build()
    assert ran_here(await node.evaluate("lazy", ROWS, metric="exact")) == {False}


async def test_a_tool_sees_the_scripts_globals(nodes, tmp_path):
    app, script = load(tmp_path, APP + TOOL)
    node = await nodes.start("script", app=app, workers=1, worker_threads=1)
    for unit in ("m", "km"):
        script.UNIT = unit
        assert await node.call_tool("script", "unit", {}) == unit
        assert (await node.evaluate("measure", [{"answer": unit}] * 2, metric="exact")).score == 100


async def test_a_remote_module_runs_in_the_script_after_a_change(nodes, tmp_path):
    app, script = load(tmp_path, APP + DSPY)
    host = await nodes.start("host", app=app, workers=1)

    def call_twice():
        with meshnode.connect(host.ready["gossip"], app=app, workers=1) as mesh:
            module = mesh.remote("module")
            before = module(points=3)
            script.THRESHOLD = 15
            return before, module(points=3)

    found = await asyncio.to_thread(call_twice)
    assert [(one.answer, one.pid == os.getpid()) for one in found] == [("high", False), ("low", True)]


@pytest.mark.parametrize("where", ["own workers", "no workers", "not importable", "job"])
async def test_each_change_rebuilds_the_program_and_the_model(nodes, tmp_path, monkeypatch, where):
    app, script = load(tmp_path, APP + BUILT)
    if where == "not importable":
        monkeypatch.setattr(type(app), "location", None)
    node = await nodes.start("script", app=app, workers=0 if where in ("no workers", "job") else 1)
    if where == "job":
        node._job_code = RunCode()
    for limit in (1, 2, 3, 1):
        script.OPTIONS["limit"] = limit
        script.OPTIONS["model"] = f"mesh/{limit}"
        assert (await node.evaluate("limit", ROWS, metric="exact")).score == 100 - 5 * limit
        assert (await node.evaluate("model", [{"answer": f"mesh/{limit}"}], metric="exact")).score == 100
        assert (await node.evaluate("limit", [{"points": 0, "model": f"mesh/{limit}"}], metric="judge")).score == 100
    assert script.BUILDS == [1, 2, 3, 1]
    script.OPTIONS["limit"] = 7
    assert (await node.programs.call("limit", ROWS[0])).prediction["limit"] == 7


async def test_a_rejected_state_leaves_no_build_behind(nodes, tmp_path):
    app, script = load(tmp_path, APP + BUILT)
    node = await nodes.start("script", app=app, workers=0)
    with pytest.raises(MeshError):
        await node.programs.call("model", {}, state={"instructions": {"missing": "text"}})
    script.OPTIONS["model"] = "mesh/new"
    assert (await node.programs.call("model", {}, state={})).prediction["answer"] == "mesh/new"


async def test_a_custom_dspy_setting_keeps_the_program_in_the_script(nodes, tmp_path, monkeypatch):
    app, _ = load(tmp_path, APP + BUILT)
    node = await nodes.start("script", app=app, workers=1)
    for value in (3, 4, None):
        monkeypatch.setitem(sys.modules["dspy.dsp.utils.settings"].main_thread_config, "threshold", value)
        assert (await node.evaluate("setting", [{"answer": str(value)}], metric="exact")).score == 100
