"""`make demo-full`, which includes every step of `make demo`, on fewer examples."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from examples.processes import ROOT
from tests.examples.conftest import written as written

pytestmark = pytest.mark.timeout(1000)


@pytest.fixture
def place() -> Iterator[Path]:
    # Not tmp_path: its name is too long for the sockets below it.
    with tempfile.TemporaryDirectory(prefix="demo-") as directory:
        yield Path(directory)


def test_demo_survives_a_killed_coordinator_and_cleans_up(written: Path, place: Path) -> None:
    # Enough examples that the run would last several more seconds at the time of the kill.
    command = [sys.executable, "-m", "examples.demo", "--full", "--examples", "160", "--latency", "0.5"]
    environment = {**os.environ, "DOCSTRINGS": str(written), "TMPDIR": str(place), "MESHNODE_PORT": "1"}
    environment.pop("LM_BASE", None)
    ran = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=900)
    out = " ".join(ran.stdout.split())
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert re.search(r"got SIGKILL node-\d leads after \S+ s, and temperature is still 0.2", out)
    assert re.search(r"the nodes agreed on [1-9]\d* of \d+ examples; [23] of 3 signed", out)
    for channel in ("inference", "coordination", "telemetry", "real_time"):
        assert re.search(rf"{channel} \D+ [1-9]", out)
    assert re.search(r"node-\d got SIGKILL after \d+ examples; it coordinated the run", out)
    assert re.search(r"node-\d took over, and reused [1-9]\d+ stored rows", out)
    shares = [int(share) for share in re.findall(r"node-\d (\d+) \d+\.\d %", out)]
    assert (len(shares), sum(shares), min(shares) > 0) == (3, 160, True)
    mesh, local = re.findall(r"(?:on the mesh|locally) (\d+\.\d\d) 160 0 \d+", out)
    assert mesh == local != "0.00"
    assert f"The scores are equal to the last digit: {mesh}, and so is every single prediction." in out
    assert re.search(r"model-1's server \(pid \d+\) got SIGKILL after \d+ answers", out)
    assert "No call failed: 24 of 24 were answered." in out
    assert re.search(r"node-\d restarted the script, and replayed ([1-9]\d+) of \1 responses", out)
    assert "a stand-in, not an LLM" in out
    paid = re.search(r"paid again (\d+) of (\d+) requests", out)
    assert paid, out
    assert int(paid[1]) <= 8 < 100 < int(paid[2])  # at most one request in flight for each of the script's threads
    scores = re.search(r"score (\S+) before, (\S+) after, on 50 held-out examples", out)
    assert scores, out
    assert 0 < float(scores[1]) <= float(scores[2]) - 10
    assert "The laptop has best.json" in out
    assert ran.stderr == ""
    left = [
        process.cmdline()
        for process in psutil.process_iter()
        if str(place) in " ".join(environment_of(process).values())
    ]
    assert left == []
    assert list(place.iterdir()) == []


def environment_of(process: psutil.Process) -> dict[str, str]:
    try:
        return process.environ()
    except psutil.AccessDenied, psutil.NoSuchProcess, psutil.ZombieProcess:
        return {}
