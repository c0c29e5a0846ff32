"""Runs of the previous release whose metric lacks the option `labels`, which today's code requires."""

import json
import subprocess
from contextlib import closing

import pytest

from tests.compatibility.mixed_mesh import Mesh
from tests.compatibility.releases import PREVIOUS
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

APP = """
import pathlib, time
import dspy, meshnode

class Flagger(dspy.Module):
    def __init__(self):
        self.flag = dspy.Predict("number -> urgent: bool")

    def forward(self, number):
        folder = pathlib.Path(FOLDER)
        (folder / "started").touch()
        while (folder / "held").exists():
            time.sleep(0.05)
        if (folder / "broken").exists() and int(number) >= 30:
            raise ValueError("not yet")
        prediction = dspy.Prediction(urgent=int(number) % 2 == 0)
        dspy.settings.trace.append((self.flag, {"number": number}, prediction))
        return prediction

def same(gold, found, trace=None):
    return gold.urgent == found.urgent

app = meshnode.App()
app.program("flag")(Flagger)
app.metric("same", labels=LABELS)(same)
"""
SCRIPT = """
import json, sys
import app, meshnode
with meshnode.connect(app=app.app) as mesh:
    print(getattr(mesh, sys.argv[1])("flag", "data.csv", metric=app.same, keep=True, **json.loads(sys.argv[2])).score)
"""
ADVICE = 'write @app.metric("same", labels="typed")'


@pytest.fixture
def mesh(tmp_path):
    (tmp_path / "data.csv").write_text("number,urgent\n" + "".join(f"{n},{n % 2 == 0}\n" for n in range(40)))
    write_app(tmp_path, None)
    with closing(Mesh(tmp_path)) as mesh:
        yield mesh


def write_app(folder, labels):
    (folder / "app.py").write_text(APP.replace("FOLDER", repr(str(folder))).replace("LABELS", repr(labels)))


def python(mesh, code, *arguments):
    process = mesh.run(code, *arguments, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    output, errors = process.communicate()
    return subprocess.CompletedProcess(arguments, process.returncode, output, errors)


def result_of(mesh, code, line):
    done = python(mesh, code, "-m", "meshnode", *line.split(), "--json")
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def error_of(mesh, code, line):
    done = python(mesh, code, "-m", "meshnode", *line.split())
    assert done.returncode != 0, done.stdout
    return done.stderr


def test_an_attached_run_resumes_once_the_app_has_the_option(mesh, tmp_path):
    line = "eval flag data.csv --metric same --app app:app"
    (tmp_path / "broken").touch()
    run = result_of(mesh, PREVIOUS, f"{line} --keep")["run"]
    (tmp_path / "broken").unlink()
    assert ADVICE in error_of(mesh, "today", f"{line} --resume {run} --retry-failed")
    assert run in str(result_of(mesh, "today", f"runs show {run}"))
    write_app(tmp_path, "typed")
    result = result_of(mesh, "today", f"{line} --resume {run} --retry-failed")
    assert (result["run"], result["score"], result["examples"]) == (run, 100, 40)


@pytest.mark.parametrize(("method", "options"), [("evaluate", {}), ("optimize", {"max_trials": 3})])
def test_the_run_of_a_function_resumes_once_it_is_passed_the_option(method, options, mesh):
    def call(code, **more):
        return python(mesh, code, "-c", SCRIPT, method, json.dumps(options | more))

    first = call(PREVIOUS, name="flags")
    assert first.returncode == 0, first.stderr
    assert 'pass labels="typed"' in call("today", run="flags").stderr
    resumed = call("today", run="flags", labels="typed")
    assert resumed.stdout.split() == ["100.0"], resumed.stderr


@pytest.mark.parametrize("command", ["eval", "optimize --max-trials 3", "demos select -k 1"])
def test_a_detached_run_that_keeps_its_code_resumes_with_the_option(command, mesh, tmp_path):
    mesh.start(PREVIOUS, "a", options=("--accept-apps", "apps", "--workers", "1"))
    (tmp_path / "held").touch()
    run = result_of(mesh, PREVIOUS, f"{command} flag data.csv --metric same --app app:app --detach")["run"]
    wait_until((tmp_path / "started").exists, "the first call")
    mesh.processes["a"].kill()
    mesh.processes["a"].wait()
    (tmp_path / "held").unlink()

    mesh.start("today", "a", options=("--accept-apps", "apps", "--workers", "1"))
    assert f"meshnode runs resume {run} --labels" in error_of(mesh, "today", f"runs wait {run}")
    result_of(mesh, "today", f"runs resume {run} --labels typed")
    result_of(mesh, "today", f"runs wait {run}")
    status = result_of(mesh, "today", f"runs status {run}")
    assert (status["status"], status["score"]) == ("done", 100)
    assert "only a paused or failed run" in error_of(mesh, "today", f"runs resume {run} --labels written")


def test_neither_release_scores_a_refused_row_0_beside_the_other(mesh):
    line = "eval flag data.csv --metric same"
    new = mesh.start("today", "new", options=("--workers", "1"))
    assert ADVICE in error_of(mesh, PREVIOUS, f"{line} --seed {new['gossip']}")
    mesh.start(PREVIOUS, "old", new["gossip"], options=("--workers", "1"))
    assert ADVICE in error_of(mesh, "today", f"{line} --node new")
    result = result_of(mesh, PREVIOUS, f"{line} --node old")
    assert (result["score"], result["failed"]) == (100, 0)
