"""Runs that bring their own code and packages, and runs that keep their version through a push."""

from __future__ import annotations

import json
import shutil
from contextlib import closing

import pytest

from benchmarks.jobs import model
from tests.e2e.conftest import COMMANDS, Cluster, get
from tests.meshnode.shipping.wheels import local_index, write_files
from tests.support.waiting import wait_until

#: Its first rows run immediately, and the others once the gate exists.
APP = """
import os, time
import meshnode
{imports}
app = meshnode.App()

@app.tool
def own_answer() -> str:
    "Return this version's answer."
    return {answer}

@app.program({name!r})
def build():
    def run(inputs, session):
        while inputs["number"] >= 2 and not os.path.exists(inputs["gate"]):
            time.sleep(0.05)
        assert session.tools.own_answer() == {answer}
        return {{"answer": {answer}}}
    return run
"""
JOB = """
import json, os
import dspy, greeting, meshnode

app = meshnode.App()

class Where(dspy.Module):
    def forward(self, question):
        return dspy.Prediction(pid=os.getpid(), version=greeting.VERSION, secret=os.environ.get("OF_THE_NODE"))

@app.program("where")
def where():
    return Where()

@app.program("plain")
def plain():
    return lambda inputs, session: {"answer": greeting.VERSION}

if __name__ == "__main__":
    with meshnode.connect(app=app) as mesh:
        seen = mesh.remote("where")(question="?")
        score = mesh.evaluate("plain", [{"answer": "1"}]).score
    print(json.dumps([seen.pid != os.getpid(), seen.version, seen.secret, score]))
"""
#: Scores a failed request as 0. If there was one, it exits immediately or never, as its argument says.
PAID_JOB = """
import os
import dspy, meshnode

app = meshnode.App()

class Ask(dspy.Module):
    def forward(self, question):
        try:
            dspy.LM("openai/gpt-4o", max_tokens=40, cache=False)(question)
        except Exception:
            return dspy.Prediction(answer="no", pid=os.getpid())
        return dspy.Prediction(answer="yes", pid=os.getpid())

@app.program("ask")
def ask():
    return Ask()

if __name__ == "__main__":
    with meshnode.connect(app=app) as mesh:
        seen = [mesh.remote("ask")(question=str(n)) for n in range(10)]
        assert os.getpid() not in [one.pid for one in seen]
        score = 10.0 * sum(one.answer == "yes" for one in seen)
        print("score", score, flush=True)
        os._exit(0)
"""


class Lab:
    def __init__(self, cluster):
        self.cluster, self.folder, self.gate = cluster, cluster.folder, cluster.folder / "gate"
        cluster.meshnode("keygen", "--out", str(self.folder / "mesh.key"))
        cluster.environment |= local_index(self.folder / "wheels") | {"OF_THE_NODE": "private"}
        cluster.environment["MESHNODE_KEY_FILE"] = str(self.folder / "mesh.key")
        self.seeds = []

    def start(self, name, *more, app=None):
        arguments = (
            "--accept-apps",
            str(self.folder / f"apps-{name}"),
            "--data-dir",
            str(self.folder / f"data-{name}"),
        )
        node = self.cluster.start(name, *self.seeds[:1], app=app, arguments=(*arguments, *more, "--workers", "1"))
        self.seeds.append(node.seed)
        return node

    def project(self, answer, *, package=False, name="qa"):
        """Write an app that gives this answer: as a package's version, or from a data file beside it."""
        files = {"requirements.txt": f"greeting=={answer}"} if package else {"answer.txt": answer}
        imports, source = ("import greeting", "greeting.VERSION") if package else ("", "open('answer.txt').read()")
        files["shipped.py"] = APP.format(imports=imports, answer=source, name=name)
        rows = ({"number": number, "gate": str(self.gate), "answer": answer} for number in range(30))
        files["dev.jsonl"] = "".join(json.dumps(row) + "\n" for row in rows)
        return write_files(self.folder / f"project-{answer}", files)

    def command(self, *arguments, folder=None, check=True):
        seed = ("--seed", self.seeds[-1])
        line = (arguments[0], *seed, *arguments[1:]) if arguments[0] == "submit" else (*arguments, *seed)
        done = COMMANDS.run(*line, env=self.cluster.environment, cwd=folder or self.folder, timeout_s=120)
        assert not (check and done.returncode), done.stderr
        return json.loads(done.stdout) if "--json" in arguments else done

    def submit(self, folder, *more, kind="eval"):
        arguments = (kind, "qa", "dev.jsonl", "--metric", "exact", "--detach", "--json", *more)
        return self.command(*arguments, folder=folder)["run"]

    def wait_for_rows(self, run):
        wait_until(lambda: self.command("runs", "status", run, "--json")["done"])

    def score(self, run):
        return self.command("runs", "wait", run, "--json")["score"]


@pytest.fixture
def lab(tmp_path):
    with closing(Cluster(tmp_path)) as cluster:
        yield Lab(cluster)


def test_projects_run_side_by_side_and_survive_the_laptop_and_a_host(lab):
    nodes = {name: lab.start(name) for name in "abc"}
    runs = [lab.submit(lab.project(version, package=True), "--app", "shipped:app") for version in "12"]
    for version in "12":
        shutil.rmtree(lab.folder / f"project-{version}")
    lab.wait_for_rows(runs[0])
    lost = nodes[lab.command("runs", "status", runs[0], "--json")["owner"]]
    lab.seeds.remove(lost.seed)
    lost.kill()
    lab.gate.touch()
    assert [lab.score(run) for run in runs] == [100, 100]


def test_optimization_ships_and_a_bad_project_is_rejected_at_submission(lab):
    lab.start("a")
    lab.gate.touch()
    folder = lab.project("yes")
    with (folder / "shipped.py").open("a") as file:
        file.write("app.variable('style', 'choice', 'a', choices=['a', 'b'])\n")
    run = lab.submit(folder, "--app", "shipped.py:app", "--vary", "style", "--demos", "0", kind="optimize")
    assert lab.score(run) == 100
    arguments = ("run", "qa", "dev.jsonl", "--detach", "--app", "shipped:app")
    failed = lab.command(*arguments, folder=lab.project("9", package=True), check=False)
    assert (failed.returncode, "greeting==9" in failed.stderr) == (1, True), failed.stderr


def test_run_keeps_its_version_through_pushes_a_pause_and_a_restart(lab):
    node = lab.start("a", app="shipped:app")
    lab.command("app", "push", str(lab.project("one")))
    run = lab.submit(lab.folder / "project-one")
    lab.wait_for_rows(run)
    lab.command("app", "push", str(lab.project("two")))  # only a data file differs
    later = lab.submit(lab.folder / "project-two")
    lab.command("runs", "pause", run)
    lab.command("app", "push", str(lab.project("three", name="other")))
    node.kill()
    lab.seeds.clear()
    lab.start("a", app="shipped:app")
    lab.gate.touch()
    lab.command("runs", "resume", run)
    assert [lab.score(run), lab.score(later)] == [100, 100]


def test_host_that_joins_later_runs_the_release_that_a_run_started_with(lab):
    node = lab.start("a", app="shipped:app")
    lab.command("app", "push", str(lab.project("one")))
    run = lab.submit(lab.folder / "project-one")
    lab.wait_for_rows(run)
    lab.command("app", "push", str(lab.project("two")))
    lab.start("b", app="shipped:app")
    wait_until(lambda: any(one["name"] == "b" and one["busy"] for one in get(node.http, "/members")), "b to get rows")
    lab.gate.touch()
    result = lab.command("runs", "wait", run, "--json")
    assert (result["score"], result["nodes"].get("b", 0) > 0) == (100, True)


@pytest.mark.parametrize(("flags", "is_remote"), [((), True), (("--secret", "SEARCH_KEY"), False)])
def test_job_runs_remote_programs_without_a_deployment_unless_it_has_secrets(lab, flags, is_remote):
    lab.start("a")
    del lab.cluster.environment["OF_THE_NODE"]  # from the submitter's shell
    lab.cluster.environment["SEARCH_KEY"] = "made-up-0123456789"
    folder = write_files(lab.folder / "job", {"tune.py": JOB, "requirements.txt": "greeting==1"})
    run = lab.command("submit", "--json", *flags, "tune.py", folder=folder)["run"]
    log = lab.command("logs", run, "--follow").stdout
    assert json.dumps([is_remote, "1", None, 100.0]) in log, log


def test_job_pauses_when_its_budget_rejects_a_remote_programs_request(lab, vendor):
    lab.cluster.environment |= {"OPENAI_BASE_URL": vendor, "OPENAI_API_KEY": "made-up-1234"}
    lab.start("a", "--provider", "openai")
    lab.start("b")
    folder = write_files(lab.folder / "job", {"tune.py": PAID_JOB})
    run = lab.command("submit", "--json", "--budget-usd", "0.005", "tune.py", folder=folder)["run"]
    paused = lab.command("runs", "wait", run, "--json", check=False)
    assert (paused["status"], paused["exit_code"]) == ("paused", None), lab.command("logs", run).stdout
    assert "budget" in paused["reason"]
    assert 0 < model.billed(vendor) < 10
    assert f"`meshnode runs status {run}" in lab.command("runs", "show", run).stderr
    assert "already charged" in lab.command("runs", "resume", run, "--budget-usd", "0.000001").stderr
    assert lab.command("runs", "wait", run, "--json", check=False)["status"] == "paused"
    assert "already charged" not in lab.command("runs", "resume", run, "--budget-usd", "5").stderr
    done = lab.command("runs", "wait", run, "--json")
    assert (done["status"], done["attempts"], model.billed(vendor)) == ("done", 3, 10)
    assert done["spent_usd"] > paused["spent_usd"] > 0
    assert "score 100" in lab.command("logs", run).stdout


def test_workers_get_settings_that_are_stored_encrypted_and_block_a_key_rotation(lab):
    lab.cluster.environment["OF_THE_NODE"] = "of the node"
    lab.start("a")
    lab.cluster.environment["OF_THE_NODE"], folder = "of the shell", lab.project("Kite7")
    source = "__import__('dotenv').dotenv_values('.env')['ANSWER'].lower()"
    files = {"shipped.py": APP.format(imports="", answer=source, name="qa"), ".env": "ANSWER=KITE7-MAPLE"}
    rows = (folder / "dev.jsonl").read_text().replace("Kite7", "kite7-maple")
    run = lab.submit(write_files(folder, files | {"dev.jsonl": rows}), "--app", "shipped:app")
    assert "has variables or .env files" in lab.cluster.meshnode("keys", "rotate", check=False).stderr
    lab.gate.touch()
    assert lab.score(run) == 100
    lab.cluster.meshnode("backup", str(backup := lab.folder / "backup"))
    assert b"KITE7" not in backup.read_bytes()
    job = write_files(lab.folder / "job", {"tune.py": JOB, "requirements.txt": "greeting==1"})
    log = lab.command("logs", lab.command("submit", "--json", "tune.py", folder=job)["run"], "--follow").stdout
    assert json.dumps([True, "1", "of the shell", 100.0]) in log, log
