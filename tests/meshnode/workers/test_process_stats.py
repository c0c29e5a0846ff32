"""Statistics of processes and their threads, and finding a worker's descendants."""

import os
import subprocess
import sys
import sysconfig
import threading
import time
from pathlib import Path

import pytest

from meshnode.workers import process_tree
from meshnode.workers.orphan_cleanup import OrphanReaper
from meshnode.workers.process_stats import read_jobs, read_process_stats
from meshnode.workers.thread_names import name_thread

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells these")


def test_a_process_that_computes_is_running():
    assert read_process_stats(os.getpid()).state == "R"


def test_cpu_time_is_reported_by_job():
    ticks = {}

    def work():
        name_thread(4711)
        while time.thread_time() < 0.1:
            sum(range(1000))
        ticks.update(read_jobs(os.getpid()))

    thread = threading.Thread(target=work)
    thread.start()
    thread.join()
    assert 5 <= ticks[4711] < 100


def test_orphans_are_killed_if_psutil_is_only_on_the_python_path(monkeypatch):
    mark = f"test-{os.getpid()}-"
    monkeypatch.setenv("PYTHONPATH", sysconfig.get_path("platlib"))
    monkeypatch.setattr(sys, "executable", str(Path(sys.executable).resolve()))  # outside the virtual environment
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, env={process_tree.VARIABLE: f"{mark}1"}) as orphan:
        shell = OrphanReaper(mark)._shell
        shell.communicate()  # closes the pipe, as the node's death does
        assert orphan.wait(30) == -9
