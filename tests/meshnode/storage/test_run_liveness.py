"""The status of unfinished runs: running, interrupted or silent."""

import subprocess
import sys
import time

import msgspec
import pytest

from meshnode.storage import run_liveness as module
from meshnode.storage.run_liveness import RunHeartbeat, may_be_active, resume_hint, run_status
from meshnode.storage.run_owner import OWNER_KEY, run_by, run_by_us
from tests.support.waiting import wait_until


def elsewhere(silent_s):
    """Return the summary of a run owned by another machine."""
    return {OWNER_KEY: {**run_by_us()[OWNER_KEY], "place": "another", "at": time.time() - silent_s}}


def test_a_killed_process_leaves_an_interrupted_run(tmp_path, runs):
    run = runs.create_run("qa")
    assert run_status(runs.load_run(run.run_id)) == "running"
    assert resume_hint(run) is None
    code = "import json, time; from meshnode.storage.run_owner import run_by_us as us; "
    code += "print(json.dumps(us()), flush=True)"
    other = subprocess.Popen([sys.executable, "-c", f"{code}; time.sleep(600)"], stdout=subprocess.PIPE)
    runs.end_run(run.run_id, "running", msgspec.json.decode(other.stdout.readline()))
    assert run_status(runs.load_run(run.run_id)) == "running"
    other.kill()
    other.communicate()
    found = runs.load_run(run.run_id)
    assert run_status(found) == "interrupted"
    assert resume_hint(found) == f"run the same command again, with --resume {run.run_id}"


@pytest.mark.parametrize(
    ("silent_s", "told"),
    [
        (-7200, "running"),  # its clock is ahead
        (100, "running"),
        (301, "silent for 5 minutes"),
        (3700, "silent for 1 hour"),
        (200_000, "silent for 2 days"),
    ],
)
def test_remote_run_reports_only_its_heartbeat_age(runs, silent_s, told):
    run = runs.create_run("qa")
    runs.end_run(run.run_id, "running", elsewhere(silent_s))
    assert run_status(runs.load_run(run.run_id)) == told


def test_run_from_an_earlier_release_is_not_reported_as_running(runs):
    run = runs.create_run("qa")
    runs.end_run(run.run_id, "running")
    assert run_status(runs.load_run(run.run_id)) == "not ended"
    runs.end_run(run.run_id, "stopped")
    assert run_status(runs.load_run(run.run_id)) == "stopped"


def test_heartbeat_continues_until_the_run_ends_or_is_taken_over(runs, monkeypatch):
    monkeypatch.setattr(module, "EVERY_S", 0.01)
    run = runs.create_run("qa")

    def last_heartbeat():
        return run_by(runs.load_run(run.run_id).summary).at

    signs = RunHeartbeat(runs, run.run_id)
    first = last_heartbeat()
    wait_until(lambda: last_heartbeat() > first, "a heartbeat")
    signs.end()
    runs.end_run(run.run_id, "running", taken := elsewhere(0))
    signs = RunHeartbeat(runs, run.run_id)
    signs._thread.join()
    assert runs.load_run(run.run_id).summary == taken
    signs.end()


def test_long_running_run_is_not_presumed_dead():
    run = msgspec.structs.replace(_run(), created=time.time() - 3 * 86400)
    assert may_be_active(run)
    assert not may_be_active(msgspec.structs.replace(run, summary=elsewhere(7200)))


def _run():
    from meshnode.storage.runs import new_run

    return new_run("qa", "evaluation", None, "")
