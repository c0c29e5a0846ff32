"""A script that writes checkpoints goes through a budget pause, a killed host, a rebooted server and a cancel."""

import json
import shutil

import pytest

from benchmarks.jobs import model
from tests.acceptance.user_machines import Laptop
from tests.e2e.conftest import cluster as cluster
from tests.e2e.conftest import get, processes_with
from tests.support.ports import free_base
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(300)

REQUEST_USD = 400 * 2.5e-6 + 40 * 10e-6  # the model's usage at the prices of gpt-4o
SCRIPT = """
import json, os, pathlib, signal, sys, time, urllib.request

def save(name, text):
    pathlib.Path("saving").write_text(text)
    os.replace("saving", name)

signal.signal(signal.SIGTERM, lambda *_: sys.exit(save("stopped-at", str(step))))
os.makedirs("checkpoints", exist_ok=True)
for step in range(len(os.listdir("checkpoints")), 100_000):
    body = json.dumps({"model": "gpt-4o", "max_tokens": 40, "messages": [{"role": "user", "content": str(step)}]})
    headers = {"authorization": "Bearer " + os.environ["OPENAI_API_KEY"]}
    request = urllib.request.Request(os.environ["OPENAI_BASE_URL"] + "/chat/completions", body.encode(), headers)
    save(f"checkpoints/{step:05}", json.load(urllib.request.urlopen(request))["id"])
"""


def test_no_stored_checkpoint_is_lost_and_the_spend_matches_the_bill(cluster, vendor, tmp_path):
    key, nodes, plain = str(tmp_path / "mesh.key"), {}, dict(cluster.environment)
    cluster.meshnode("keygen", "--out", key)

    def start(name, *flags):
        cluster.environment = plain | {"MESHNODE_RUNS": f"sqlite:///{tmp_path / name}.db"}
        cluster.environment |= {"OPENAI_BASE_URL": vendor, "OPENAI_API_KEY": "made-up-1234"}
        flags += ("--mesh-key", key, "--data-dir", str(tmp_path / f"{name}-data"))
        seeds = [] if name == "server" else [nodes["server"].seed]
        nodes[name] = cluster.start(name, *seeds, app=None, arguments=flags)

    def status():
        return get(nodes["server"].http, f"/detached-runs/{run}")

    def checkpoints():
        files = get(nodes["server"].http, f"/jobs/{run}")["files"]
        now = {one["path"]: one["sha256"] for one in files if one["path"].startswith("checkpoints/")}
        assert stored.items() <= now.items()
        stored.update(now)
        return len(now)

    def wait_for_checkpoints(more):
        target = checkpoints() + more
        wait_until(lambda: checkpoints() >= target, f"{target} checkpoints", within_s=90)

    port = str(free_base())  # an ephemeral one could be taken while the server is down
    start("server", "--provider", "openai", "--port", port)
    for name in "ab":
        start(name, "--accept-apps", str(tmp_path / name), "--voter", "never")
    cluster.wait_for_states(nodes["server"], alive=3)
    laptop, stored = Laptop(cluster, "--seed", nodes["server"].seed, "--mesh-key", key), {}
    (laptop.folder / "train.py").write_text(SCRIPT)

    run = json.loads(laptop("submit --json --budget-usd 0.03 --keep checkpoints", "train.py").stdout)["run"]
    wait_until(lambda: status()["status"] == "paused", "the budget to be used up")
    assert 0 < checkpoints() == model.billed(vendor)

    laptop("runs resume --budget-usd 5", run)
    wait_for_checkpoints(30)
    nodes.pop(status()["owner"]).kill()
    [survivor] = nodes.keys() - {"server"}
    wait_until(lambda: status()["owner"] == survivor and "server" in status()["copies"], "the takeover", within_s=90)
    wait_for_checkpoints(40)

    script = set(processes_with("_MESHNODE_JOB", run))
    nodes["server"].terminate()
    wait_until(lambda: "server" in get(nodes[survivor].http, f"/detached-runs/{run}")["reason"], "the wait's cause")
    start("server", "--provider", "openai", "--port", port)
    wait_until(lambda: survivor in [one["name"] for one in cluster.members(nodes["server"])], "the server to rejoin")
    wait_for_checkpoints(40)
    assert set(processes_with("_MESHNODE_JOB", run)) == script != set()

    laptop("runs cancel", run)
    done = laptop("runs wait --json --out results", run, code=1)
    result, saved = json.loads(done.stdout), laptop.folder / "results"
    assert (result["status"], result["attempts"]) == ("cancelled", 3)
    assert checkpoints() == len(list((saved / "checkpoints").iterdir())) >= int((saved / "stopped-at").read_text())
    assert "attempt 2 was interrupted" in done.stderr
    assert status()["spent_usd"] == pytest.approx(model.billed(vendor) * REQUEST_USD, rel=0.02)
    for left in result["unstored"]:
        shutil.rmtree(left["folder"], ignore_errors=True)
