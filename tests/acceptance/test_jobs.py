"""A laptop with nothing but the mesh key submits a GEPA script, whose host is then killed."""

import json
import re
import shutil
import signal
from pathlib import Path

import psutil
import pytest

from benchmarks.jobs import model
from tests.acceptance.user_machines import Laptop
from tests.e2e.conftest import cluster as cluster
from tests.e2e.conftest import get, processes_with
from tests.support.commands import COMMANDS
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(900)

THREADS = 8  # the script's, and so the most requests in flight
WRITE_SCORE = """print('{"f1": 0.875}', file=open('score.json', 'w'))\n"""


def test_a_gepa_script_survives_its_host_and_a_bug_in_its_last_line(cluster, vendor, tmp_path):
    key, hosts, plain = str(tmp_path / "mesh.key"), {}, dict(cluster.environment)
    cluster.meshnode("keygen", "--out", key)
    for name in "abc":
        cluster.environment = plain | {"MESHNODE_RUNS": f"sqlite:///{tmp_path / name}.db"}
        cluster.environment |= {"OPENAI_BASE_URL": vendor, "OPENAI_API_KEY": "made-up-1234"}
        flags = ("--mesh-key", key, "--accept-apps", str(tmp_path / name), "--provider", "openai")
        hosts[name] = cluster.start(name, *[host.seed for host in hosts.values()][:1], app=None, arguments=flags)
    cluster.environment = plain
    cluster.wait_for_voters(*hosts.values())
    laptop = Laptop(cluster, "--seed", hosts["a"].seed, "--mesh-key", key)
    script = Path(shutil.copy(Path(model.__file__).parent / "scripts/tune.py", laptop.folder))
    script.write_text((correct := script.read_text()) + "print(undefined)\n")

    run = json.loads(laptop("submit --json --name tuning --budget-usd 5", "tune.py", "gepa").stdout)["run"]
    wait_until(lambda: get(hosts["a"].http, f"/detached-runs/{run}")["done"] >= 60, "60 responses")
    started = [psutil.Process(pid) for pid in processes_with("_MESHNODE_JOB", run)]
    hosts.pop(lost := get(hosts["a"].http, f"/detached-runs/{run}")["owner"]).kill()
    assert started
    wait_until(lambda: not any(process.is_running() for process in started), "the first attempt to end")

    laptop.flags = ("--seed", hosts[min(hosts)].seed, "--mesh-key", key)
    result = json.loads(laptop("runs wait --json --out results", "tuning", code=1).stdout)
    replay, best = result["replay"], (laptop.folder / "results/best.json").read_text()
    assert (result["attempts"], result["host"] != lost, replay["has_diverged"]) == (2, True, False)
    assert replay["replayed"] == replay["recorded"] >= 60
    paid = model.billed(vendor)
    assert 0 <= paid - replay["recorded"] - replay["requested"] <= THREADS
    assert "instructions" in best
    log = laptop("logs", "tuning").stdout
    assert "attempt 2 starts" in log
    assert "NameError" in log

    script.write_text(correct + WRITE_SCORE)
    fixed = laptop("submit --reuse tuning --out fixed --score score.json:f1", "tune.py", "gepa").stdout
    assert "took" in fixed
    assert re.search(r"score\W+0.875", fixed)
    assert ((laptop.folder / "fixed/best.json").read_text(), model.billed(vendor)) == (best, paid)


def test_a_job_runs_here_without_a_mesh_and_continues_after_its_budget(cluster, vendor):
    laptop = Laptop(cluster)
    laptop.environment |= {"OPENAI_BASE_URL": vendor, "OPENAI_API_KEY": "made-up-1234"}
    (laptop.folder / "ask.py").write_text(
        "import openai\n"
        "ask = openai.OpenAI().chat.completions.create\n"
        "for n in range(30):\n"
        "    ask(model='gpt-4o', messages=[{'role': 'user', 'content': str(n)}], max_tokens=40)\n"
        "print('all answered', file=open('done.txt', 'w'))\n"
        "print('finished')\n" + WRITE_SCORE
    )
    stopped = laptop("submit --here --name first --budget-usd 0.02", "ask.py", code=1)
    assert "--reuse" in stopped.stderr
    assert 0 < model.billed(vendor) < 30
    done = laptop(
        "submit --here --name second --reuse first --budget-usd 1 --out out --score score.json:f1", "ask.py"
    ).stdout
    assert "finished" in done
    assert re.search(r"score\W+0.875", done)
    assert ((laptop.folder / "out/done.txt").read_text(), model.billed(vendor)) == ("all answered\n", 30)
    assert "replayed" in laptop("logs", "second").stdout


def test_ctrl_c_saves_the_files_and_responses_of_a_job_that_runs_here(cluster, vendor, tmp_path):
    laptop, output = Laptop(cluster), tmp_path / "output"
    laptop.environment |= {"OPENAI_BASE_URL": vendor, "OPENAI_API_KEY": "made-up-1234"}
    (laptop.folder / "ask.py").write_text(
        "import openai, pathlib, sys, time\n"
        "openai.OpenAI().chat.completions.create(model='gpt-4o', messages=[{'role': 'user', 'content': '?'}])\n"
        "pathlib.Path('best.json').write_text('{}')\n"
        "print('answered')\n"
        "time.sleep(int(sys.argv[1]))\n"
    )
    with output.open("wb") as file:
        words = ("submit", "--here", "--name", "first", "--out", "out", "ask.py", "600")
        command = COMMANDS.start(*words, out=file, err=file, env=laptop.environment, cwd=laptop.folder)
    try:
        wait_until(lambda: "answered" in output.read_text(), "the script's response")
        command.send_signal(signal.SIGINT)
        assert command.wait(60) == 130, output.read_text()
    finally:
        command.kill()
    assert (laptop.folder / "out/best.json").read_text() == "{}"
    assert "cancelled: interrupted; keep its responses with `meshnode submit --here --reuse" in output.read_text()
    laptop("submit --here --reuse first", "ask.py", "0")
    assert model.billed(vendor) == 1
