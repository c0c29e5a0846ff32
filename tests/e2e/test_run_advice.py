"""The status of a run on a local cluster, and the advice that comes with it, also after that cluster has ended."""

import json
import re

import pytest

from tests.e2e.laptop import ONE_NODE
from tests.support.waiting import wait_until

APP = """\
import dspy, meshnode
app = meshnode.App()
app.lm(lambda: dspy.LM("mesh/gpt-4o-mini"))
app.program("mood")(lambda: dspy.Predict("review -> mood"))
app.metric("broken")(lambda example, prediction: example["no such column"])
"""


def test_status_without_a_node_points_to_the_stored_runs(laptop):
    assert re.search("runs show last.*runs list", laptop("runs status last", code=1).stderr)
    assert "runs list" in laptop("runs status", code=1).stderr


@pytest.mark.slow
def test_a_failed_selection_during_and_after_its_cluster(laptop):
    (laptop.home / "app.py").write_text(APP)
    (laptop.home / "d.jsonl").write_text("\n".join(json.dumps({"review": f"r{n}", "mood": "good"}) for n in range(60)))
    laptop(f"{ONE_NODE} --accept-apps --stand-in")
    error = laptop("demos select mood d.jsonl --app app:app -k auto --metric broken", code=1).stderr.splitlines()[-1]
    run = laptop.json("runs status last")["run"]
    resumed = laptop(f"runs resume {run}").stderr
    laptop(f"runs wait {run}", code=1)
    table = laptop("runs status").stdout
    laptop("cluster down --delete")
    assert re.search(r"mood +failed", laptop("runs list").stdout)
    assert re.search("no such column.*start a new run", error)
    assert f"runs wait {run} --out FILE" in resumed
    assert re.search(r"failed +\d+% ", table)
    laptop(ONE_NODE)
    assert "another mesh" in laptop(f"runs resume {run}", code=1).stderr


@pytest.mark.slow
def test_a_job_has_no_total_and_a_run_store_that_other_nodes_may_share(laptop):
    laptop(f"{ONE_NODE} --accept-apps")
    folder = laptop.home / "job"
    folder.mkdir()
    laptop("submit -- sleep 60", folder=folder)
    wait_until(lambda: laptop.json("runs status last")["status"] == "running", "the job to start")
    status = laptop.json("runs status last")
    store = f"the run store of {status['copies'][0]}"
    assert store in laptop("runs status last").stdout
    assert re.search(rf"running +0 +{status['owner']}", laptop("runs status").stdout)
