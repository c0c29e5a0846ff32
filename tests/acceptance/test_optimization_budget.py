"""One dollar cap for a run's whole life, checked against the requests that the model server received."""

import json
import subprocess
import sys

import pytest

import meshnode
from tests.e2e.conftest import Cluster, get
from tests.meshnode.integrations.dspy.model import Model
from tests.support.waiting import wait_until

pytestmark = pytest.mark.xdist_group("optimization_budget")

APP = """
import dspy, meshnode
app = meshnode.App()
app.lm(lambda: dspy.LM("mesh/m", max_tokens=1, cache=False, num_retries=0))
app.program("qa")(lambda: dspy.Predict("question -> answer"))

def ask_then_fail(inputs, session):
    session.models.chat("m", inputs["question"], max_tokens=1)
    return {"answer": {"q0": "a0", "q1": "a1", "q2": "a2", "q3": "a3"}[inputs["question"]]}

app.program("picky")(lambda: ask_then_fail)
"""
SCRIPT = """
import json, sys, dspy, meshnode
from budget_app import app

def metric(example, prediction, *_):
    return float(example.answer == prediction.answer)

seed, name, budget = sys.argv[1:]
train = [dspy.Example(question=f"q{n}", answer=f"a{n}").with_inputs("question") for n in range(4)]
with meshnode.connect(seed, app=app) as mesh:
    dspy.configure(lm=mesh.lm("m", max_tokens=1, cache=False))
    reflection = mesh.lm("reflect", max_tokens=1, cache=False)
    with mesh.session(run=name, budget_usd=float(budget)) as session:
        mesh.models.chat("reflect", "Hello", max_tokens=1)
        try:
            if name == "gepa":
                optimizer = dspy.GEPA(metric=metric, max_metric_calls=60, reflection_lm=reflection, num_threads=2)
                optimizer.compile(mesh.remote("qa"), trainset=train)
            else:
                optimizer = dspy.MIPROv2(metric=metric, prompt_model=reflection, auto="light", num_threads=2)
                optimizer.compile(mesh.remote("qa"), trainset=train, valset=train, minibatch=False)
        except Exception as error:
            print(error, file=sys.stderr)
    best = mesh.remote("qa")
    best.demos = [train[0].copy(question='parse braces')]
    best.save(sys.argv[0] + ".json")
"""


@pytest.fixture(scope="module")
def mesh(tmp_path_factory):
    """A node whose two models cost a cent per request, and the server behind them."""
    folder, model = tmp_path_factory.mktemp("budget"), Model()
    (folder / "budget_app.py").write_text(APP)
    (folder / "script.py").write_text(SCRIPT)
    (folder / "dev.jsonl").write_text("".join(f'{{"question": "q{n}", "answer": "a{n}"}}\n' for n in range(8)))
    priced = f'base = "{model.base}"\nprice_input = 0\nprice_output = 10000\n'
    (folder / "models.toml").write_text(f"[models.m]\n{priced}[models.reflect]\n{priced}")
    cluster = Cluster(folder)
    cluster.environment |= {
        "MESHNODE_RUNS": f"sqlite:///{folder}/runs.db",
        "DSPY_CACHEDIR": str(folder / "cache"),
        "LITELLM_LOCAL_MODEL_COST_MAP": "true",
    }
    try:
        cluster.start(
            "a", app=f"{folder}/budget_app.py:app", arguments=("--workers=1", f"--models={folder}/models.toml")
        )
        yield cluster, model
    finally:
        cluster.close()
        model.close()


def test_trials_and_resumptions_share_the_cap(mesh):
    cluster, model = mesh
    line, before = ("optimize", "qa", f"{cluster.folder}/dev.jsonl", "--metric=exact", "--max-trials=50"), model.total
    first = cluster.json(*line, "--budget-usd=0.14")
    assert first["complete"] is False
    assert model.total - before <= 14  # a cancelled hedge is charged even if it never arrives
    second = cluster.json(*line, "--budget-usd=0.40", f"--resume={first['run']}")
    assert 14 < model.total - before <= 40
    assert 0.30 < round(second["spent"]["usd"], 2) <= 0.40
    assert len(second["trials"]) > len(first["trials"])
    assert "is used up" in cluster.meshnode(*line, "--budget-usd=0.02", check=False).stderr, "not even the base fits"


def test_a_budget_that_ends_in_a_race_still_gives_a_tested_leader(mesh):
    cluster, model = mesh
    data, before = cluster.folder / "many.jsonl", model.total
    data.write_text("".join(f'{{"question": "q{n}", "answer": "a0"}}\n' for n in range(60)))
    found = cluster.json("optimize", "qa", str(data), "--metric=exact", "--budget-usd=1.70")
    assert found["complete"] is False
    assert 100 < model.total - before <= 170
    assert found["best"] > 0
    assert found["held_out"]["examples"] == 17
    assert next(one for one in found["trials"] if one["number"] == found["best"])["examples"] == found["examples"]


def test_a_judge_in_the_callers_process_counts(mesh):
    cluster, model = mesh
    before = model.total
    with meshnode.connect(cluster.nodes[0].seed) as client:

        def judge(_example, _prediction):
            return bool(client.models.chat("reflect", "Is it right?", max_tokens=1).text)

        found = client.optimize("qa", cluster.folder / "dev.jsonl", metric=judge, budget_usd=0.2, keep=False)
    assert not found.complete
    assert model.total - before <= 20


@pytest.mark.parametrize("optimizer", ["gepa", "mipro"])
def test_reflection_and_proposal_requests_count(mesh, optimizer):
    cluster, model = mesh

    def reflections():
        return sum(one["calls"] for one in cluster.json("spend", "--by=model") if one["model"] == "reflect")

    before, reflected = model.total, reflections()
    command = [sys.executable, f"{cluster.folder}/script.py", cluster.nodes[0].seed, optimizer, "0.30"]
    done = subprocess.run(command, env=cluster.environment, text=True, capture_output=True)
    assert done.returncode == 0, done.stderr
    assert 20 < model.total - before <= 30, done.stderr
    assert reflections() > reflected + 1
    version = cluster.json("promote", "qa", f"{cluster.folder}/script.py.json")["version"]
    response = json.loads(cluster.meshnode("run", "qa", "--input", '{"question": "parse braces"}').stdout)
    cluster.meshnode("promote", "qa", "--rollback")
    assert response["version"] == version
    assert response["prediction"] == {"answer": "a0"}, "DSPy's saved demo is in the prompt"


def test_a_resumed_evaluation_counts_what_it_has_spent(mesh):
    cluster, model = mesh
    line, before = ("eval", "qa", f"{cluster.folder}/dev.jsonl", "--metric=exact", "--keep"), model.total
    for more in (("--name=capped",), ("--resume=capped",)):
        assert "is used up" in cluster.meshnode(*line, "--budget-usd=0.05", *more, check=False).stderr
        assert model.total - before <= 5
    assert cluster.json(*line, "--budget-usd=1", "--resume=capped")["examples"] == 8


@pytest.mark.parametrize("first_budget", [("--budget-usd=0.10",), ()], ids=["kept", "added"])
def test_a_retry_counts_what_a_finished_detached_run_has_spent(mesh, first_budget):
    cluster, model = mesh
    line, before = ("eval", "picky", f"{cluster.folder}/dev.jsonl", "--metric=exact", "--detach"), model.total
    run = cluster.json(*line, *first_budget)["run"]
    assert cluster.json("runs", "wait", run)["failed"] == 4
    wait_until(lambda: run not in json.dumps(get(cluster.nodes[0].http, "/models/limits")))  # its account is closed
    cluster.meshnode("runs", "resume", run, "--retry-failed", *(() if first_budget else ("--budget-usd=0.10",)))
    assert "is used up" in cluster.meshnode("runs", "wait", run, check=False).stderr
    assert model.total - before <= 10
