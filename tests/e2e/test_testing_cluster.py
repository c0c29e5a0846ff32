"""`meshnode.testing`, as a user's own tests use it."""

import os
import subprocess
import sys
import tempfile

import psutil
import pytest

from meshnode import InvalidInput, MeshError
from meshnode.core.host.node_registry import is_running, process_start
from meshnode.testing import Cluster
from tests.docs.pages import ROOT, blocks
from tests.e2e.conftest import processes_with
from tests.support.waiting import wait_until

APP = """
import meshnode
app = meshnode.App()
temperature = app.variable("temperature", float, 0.7)
for number in range(1000):
    app.program(f"program_{number}")(lambda: lambda inputs, session=None: {"answer": temperature.get()})
if __name__ == "__main__":
    print("temperature", temperature.get())
"""


@pytest.mark.slow
def test_the_guide_passes_and_a_failure_shows_logs_and_leaves_nothing(tmp_path):
    guide = next(blocks(ROOT / "docs/guides/testing.md")).text
    (tmp_path / "test_failover.py").write_text(f"{guide}    raise RuntimeError(6 * 7)\n")
    with tempfile.TemporaryDirectory() as temporary:
        env = {**os.environ, "TMPDIR": temporary, "STARTED_BY": temporary}
        done = subprocess.run([sys.executable, "-m", "pytest"], cwd=tmp_path, env=env, capture_output=True, text=True)
        assert "RuntimeError: 42" in done.stdout
        assert "node-3 | " in done.stdout
        assert (os.listdir(temporary), list(processes_with("STARTED_BY", temporary))) == ([], [])


def test_an_app_that_does_not_load_fails_with_the_log(tmp_path):
    (tmp_path / "app.py").write_text("import absent_package")
    with pytest.raises(MeshError, match=r"(?s)does not load.*absent_package"), Cluster(app="app:app", folder=tmp_path):
        pass


@pytest.mark.slow
def test_a_new_mesh_drops_nothing_and_takes_a_large_app_that_reads_its_variables(tmp_path):
    (tmp_path / "app.py").write_text(APP)
    with Cluster(3, folder=tmp_path) as cluster:

        def output(*arguments):
            done = cluster.run("node-1", *arguments)
            assert done.returncode == 0, done.stderr
            return done.stdout

        output("vars", "register", "temperature", "float", "0.7")
        output("vars", "set", "temperature", "0.2")
        for name in cluster.names:
            assert [one["dropped"] for one in cluster.get(name, "/status")["channels"].values()] == [{}] * 4
        with pytest.raises(InvalidInput, match="docker=True"):
            cluster.partition("node-1")
        assert "temperature 0.2" in output("submit", "--out", "results", "app.py")

        output("app", "push", "--on", "node-2")
        for _ in range(2):
            wait_until(lambda: len(cluster.get("node-1", "/programs")) == 1000, "the programs")
            assert "0.2" in output("run", "program_999", "--input", "{}")
            cluster.restart("node-2")
        output("app", "rollback")
        wait_until(lambda: not cluster.get("node-1", "/programs"), "no programs")


ABANDONING = """
import os, sys, threading
import psutil
from meshnode.testing import Cluster

cluster = Cluster(1, app="app:app", workers=1)
thread = threading.Thread(target=cluster.__enter__)
thread.start()
thread.join()
if os.fork() == 0:
    sys.exit()  # runs the exit handlers
os.wait()

def addresses():
    return [cluster._hosts._nodes["node-1"]["ready"][key] for key in ("gossip", "http", "channels")]

before = addresses()
cluster.restart("node-1")
assert addresses() == before
done = cluster.run("node-1", "submit", "job.py")
assert done.returncode == 0, done.stderr
input()
psutil.Process(cluster._hosts._nodes["node-1"]["pid"]).suspend()
if (child := os.fork()) == 0:
    sys.stdin.read()  # outlives its parent, with all of its descriptors
    os._exit(0)
print(child, flush=True)
os.kill(os.getpid(), 9)
"""


@pytest.mark.slow
def test_a_cluster_keeps_its_ports_and_lives_exactly_as_long_as_its_process(tmp_path):
    (tmp_path / "app.py").write_text(APP.replace("1000", "1"))
    (tmp_path / "job.py").write_text(f"import time; open({str(tmp_path / 'started')!r}, 'w'); time.sleep(200)")
    with tempfile.TemporaryDirectory() as temporary:
        options = {"env": {**os.environ, "TMPDIR": temporary}, "stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen([sys.executable, "-c", ABANDONING], cwd=tmp_path, text=True, **options) as test:
            wait_until(lambda: (tmp_path / "started").exists() or test.poll(), "the job")
            started = {one.pid: process_start(one.pid) for one in psutil.Process(test.pid).children(recursive=True)}
            print(file=test.stdin, flush=True)
            child = int(test.stdout.readline())
            wait_until(lambda: not any(is_running(*one) for one in started.items()), "the end of the cluster")
            assert psutil.pid_exists(child)
        assert os.listdir(temporary) == []


@pytest.mark.slow
def test_an_unclosed_cluster_with_a_client_ends_quietly():
    script = "from meshnode.testing import Cluster; Cluster(1, workers=0).__enter__().connect()"
    with tempfile.TemporaryDirectory() as temporary:
        done = subprocess.run(
            [sys.executable, "-c", script], env={**os.environ, "TMPDIR": temporary}, capture_output=True, text=True
        )
        assert (done.returncode, done.stderr, os.listdir(temporary)) == (0, "", [])
