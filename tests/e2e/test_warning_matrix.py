"""Each warning of each kind of run appears once, in every way of starting or reading that run."""

from __future__ import annotations

import json
import uuid

import pytest

import meshnode
from meshnode.cli.connection.http_client import get
from meshnode.core.host import node_registry
from meshnode.evaluation.datasets import DataWarning
from tests.acceptance.browser.dashboard import visit
from tests.acceptance.conftest import browser as browser
from tests.acceptance.conftest import complaints as complaints
from tests.acceptance.conftest import page as page
from tests.e2e.conftest import PATIENCE_S, ROOT, Cluster
from tests.support.commands import COMMANDS
from tests.support.waiting import wait_until

APP = "tests.e2e.warnings_app:app"
DATA = "repeats the header"
TASK = "the task has a doubt"
PROGRAM_KINDS = {
    "eval": "eval qa {data} --metric exact",
    "run": "run qa {data}",
    "optimize": "optimize qa {data} --metric exact --max-trials 2",
    "select": "demos select qa {data} -k 1",
}


@pytest.fixture(scope="module")
def mesh(tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("warnings"))
    rows = [f"topic{number} word{number},b" for number in range(12)]
    (cluster.folder / "data.csv").write_text("\n".join(["question,answer", *rows, "question,answer", "last,b"]))
    key = str(cluster.folder / "key")
    try:
        cluster.meshnode("keygen", "--out", key)
        cluster.environment["MESHNODE_KEY_FILE"] = key
        cluster.start("a", app=APP, arguments=("--workers", "1", "--accept-apps", f"{cluster.folder}/apps"))
        yield cluster
    finally:
        cluster.close()


@pytest.fixture
def name(mesh, monkeypatch):
    """A new run name. This process also finds the mesh."""
    for variable in ("MESHNODE_RUNTIME_DIR", "MESHNODE_KEY_FILE"):
        monkeypatch.setenv(variable, mesh.environment[variable])
    return f"run-{uuid.uuid4().hex[:8]}"


def output(cluster, line, folder=ROOT):
    done = COMMANDS.run(*line.split(), env=cluster.environment, cwd=folder, timeout_s=PATIENCE_S)
    assert done.returncode == 0, done.stderr
    return (done.stdout + done.stderr).splitlines()


def assert_once(lines, expected):
    """Each warning is on exactly one line, which has no other."""
    found = [[one for one in expected if one in line] for line in lines]
    assert sorted(filter(None, found)) == sorted([one] for one in expected), "\n".join(lines)


def assert_every_reader(mesh, name, expected, *, is_detached):
    for command in ("wait", "status", "show"):
        assert_once(output(mesh, f"runs {command} {name}"), expected)
    with meshnode.runs.load(name, node="a") as stored:
        assert_once(stored.warnings, expected)
    for route in ("/data/runs", "/detached-runs") if is_detached else ("/data/runs",):  # the first is the dashboard's
        assert_once(get(node_registry.find("a"), f"{route}/{stored.run_id}")["warnings"], expected)


@pytest.mark.parametrize("kind", PROGRAM_KINDS)
@pytest.mark.parametrize("flags", ["", "--detach", pytest.param("--app own:app", marks=pytest.mark.slow)])
def test_a_program_run_from_the_command_line(mesh, name, kind, flags, tmp_path):
    (tmp_path / "own.py").write_text((ROOT / "tests/e2e/warnings_app.py").read_text())
    is_detached = flags == "--detach"
    if kind == "run" and not is_detached:
        flags += " --out rows.csv"
    line = PROGRAM_KINDS[kind].format(data=mesh.folder / "data.csv")
    started = output(mesh, f"{line} --budget-usd 1 --name {name} {flags}", tmp_path)
    assert_once(started, [DATA] if is_detached else [DATA, TASK])
    assert_every_reader(mesh, name, [DATA, TASK], is_detached=is_detached)


def test_program_runs_from_python(mesh, name):
    data = str(mesh.folder / "data.csv")
    with meshnode.connect(mesh.nodes[0].seed) as client:
        for method, options in {"evaluate": {}, "optimize": {"max_trials": 2}, "select_demos": {"k": 1}}.items():
            attached = client.demos.select if method == "select_demos" else getattr(client, method)
            with pytest.warns(DataWarning):
                assert_once(attached("qa", data, budget_usd=1, **options).warnings, [DATA, TASK])
            with pytest.warns(DataWarning):
                handle = getattr(client.detached, method)("qa", data, budget_usd=1, **options)
            assert_once(handle.progress().warnings, [DATA])
            assert_once(handle.wait().warnings, [DATA, TASK])


@pytest.mark.parametrize("flags", ["", f"--app {APP}"])
def test_a_single_call(mesh, flags):
    assert_once(output(mesh, f"run qa --input {{}} {flags}"), [TASK])


@pytest.mark.parametrize("flags", ["", "--out results", "--here", "--each n=1,2 --env N={n} --out results"])
def test_a_job_or_sweep(mesh, name, flags, tmp_path):
    (tmp_path / "script.py").write_text("")
    expected = ["comes after the script", "no model response was recorded", "no score:"]
    line = f"submit --name {name} --budget-usd 1 --score s.json:x {flags} script.py --economy"
    assert_once(output(mesh, line, tmp_path), expected if flags else expected[:1])
    if "--each" in flags:
        for command in ("wait", "status", "show"):
            assert_once(output(mesh, f"runs {command} {name}"), expected)
    else:
        assert_every_reader(mesh, name, expected, is_detached=flags != "--here")


def test_a_command_in_place(mesh, name, tmp_path):
    expected = ["no model request was seen", "has no recorded responses"]
    output(mesh, f"exec --name first-{name} true", tmp_path)
    started = output(mesh, f"exec --name {name} --reuse first-{name} --budget-usd 1 true private words here", tmp_path)
    assert_once(started, expected)
    assert_every_reader(mesh, name, expected, is_detached=False)
    assert "words here" not in str(mesh.json("runs", "show", name)), "a command's arguments are never stored"


def test_a_rescored_run_and_the_variants_of_a_race(mesh, name, tmp_path):
    line = PROGRAM_KINDS["eval"].format(data=mesh.folder / "data.csv")
    for state in "ab":
        (tmp_path / f"{state}.json").write_text(json.dumps({"instructions": state}))
    assert_once(output(mesh, f"{line} --race --state a.json --state b.json", tmp_path), [DATA, TASK])
    assert_once(output(mesh, f"runs rescore last --metric f1 --name {name}"), [DATA, TASK])
    assert_every_reader(mesh, name, [DATA, TASK], is_detached=False)


@pytest.mark.slow
def test_the_dashboard(mesh, page, tmp_path):
    from playwright.sync_api import expect

    (tmp_path / "script.py").write_text("")
    lines = {f"{line} --detach".format(data=mesh.folder / "data.csv"): TASK for line in PROGRAM_KINDS.values()}
    lines |= {f"submit {flags} --score s.json:x script.py {{n}}": "no score:" for flags in ("", "--each n=1,2")}
    for number, (line, warning) in enumerate(lines.items()):
        command, _, rest = line.partition(" --")
        output(mesh, f"{command} --name page-{number} --{rest}", tmp_path)
        visit(page, f"http://{mesh.nodes[0].http}/runs/{mesh.json('runs', 'wait', f'page-{number}')['run']}")
        expect(page.locator(".warnings li", has_text=warning)).to_be_visible()


def gated_data(folder):
    """Only the first row warns, and the second waits for the file `gate`."""
    rows = [{"answer": "b"}, {"answer": "b", "gate": str(folder / "gate")}]
    (folder / "gated.jsonl").write_text("\n".join(map(json.dumps, rows)))
    return folder / "gated.jsonl"


def test_warnings_come_before_the_end_and_outlast_a_resume(mesh, name, tmp_path):
    line = f"eval qa {gated_data(tmp_path)} --metric exact --keep"
    log = tmp_path / "log"
    with log.open("wb") as file:
        words = f"{line} --budget-usd 1 --name {name}".split()
        process = COMMANDS.start(*words, out=file, err=file, env=mesh.environment, cwd=ROOT)
    try:
        wait_until(lambda: TASK in log.read_text(), "the warning")
    finally:
        process.kill()
        process.wait(PATIENCE_S)
    wait_until(lambda: mesh.json("runs", "status", name)["status"] != "running", "the run to stop")
    (tmp_path / "gate").touch()
    for _ in range(2):  # the second warning is about the outcome, so each resume finds it again
        assert_once(output(mesh, f"{line} --resume {name}"), [TASK, "had no effect"])


@pytest.mark.slow
def test_warnings_outlast_a_takeover(cluster, tmp_path):
    nodes = {one.ready["name"]: one for one in cluster.start_many(3, "--app", APP, "--workers", "1")}
    output(cluster, f"eval qa {gated_data(tmp_path)} --metric exact --detach --budget-usd 1 --name moved")
    wait_until(lambda: cluster.json("runs", "status", "moved")["done"], "the first row")
    nodes[cluster.json("runs", "status", "moved")["owner"]].kill()
    (tmp_path / "gate").touch()
    for command in ("wait", "status", "show"):
        assert_once(output(cluster, f"runs {command} moved"), [TASK])
