"""A real node and its workers, with the Linux facilities that macOS lacks removed."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.conftest import ROOT
from tests.support.waiting import has_ended, wait_until

APP = """
import os, pathlib, meshnode
app = meshnode.App()
app.variable("n", int, 0)

@app.program("qa")
def qa():
    assert not hasattr(os, "waitid") and not os.path.exists("/proc/self")
    pathlib.Path("worker.pid").write_text(str(os.getpid()))
    return lambda inputs, session=None: {"answer": inputs["question"].upper()}
"""


@pytest.mark.skipif(sys.platform != "linux", reason="removes facilities of Linux")
def test_a_node_replaces_workers_and_recovers_from_a_crash(tmp_path: Path) -> None:
    shutil.copy(ROOT / "tests/support/without_linux.py", tmp_path / "sitecustomize.py")
    (tmp_path / "app.py").write_text(APP)
    (tmp_path / "dev.jsonl").write_text('{"question": "abc", "answer": "ABC"}\n')
    home = {name: str(tmp_path / "home") for name in ("MESHNODE_RUNTIME_DIR", "XDG_STATE_HOME", "XDG_DATA_HOME")}
    process_options = {"cwd": tmp_path, "env": {**os.environ, **home, "PYTHONPATH": f"{tmp_path}:{ROOT}"}}
    command, nodes = [sys.executable, "-m", "meshnode"], []

    def start() -> subprocess.Popen[bytes]:
        (tmp_path / "ready").unlink(missing_ok=True)
        flags = ["--port", "0", "--app", "app:app", "--data-dir", "data", "--ready-file", "ready"]
        with (tmp_path / "log").open("ab") as log:
            nodes.append(subprocess.Popen([*command, "start", *flags], stderr=log, **process_options))
        wait_until(lambda: (tmp_path / "ready").exists() or nodes[-1].poll() is not None, "the node to start")
        assert nodes[-1].poll() is None, (tmp_path / "log").read_text()
        return nodes[-1]

    def run(*arguments: str) -> str:
        done = subprocess.run([*command, *arguments], capture_output=True, text=True, check=False, **process_options)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def evaluate() -> int:
        assert json.loads(run("eval", "qa", "dev.jsonl", "--metric", "exact", "--json"))["score"] == 100
        return int((tmp_path / "worker.pid").read_text())

    try:
        node = start()
        first = evaluate()
        os.kill(first, signal.SIGKILL)
        second = evaluate()
        assert second != first
        run("vars", "set", "n", "7")
        node.kill()
        wait_until(lambda: has_ended(second), "the worker to end with its node")
        node.wait()
        node = start()
        assert run("vars", "get", "n").strip() == "7"
        node.terminate()
        assert node.wait() == 0
    finally:
        for node in nodes:
            node.kill()
            node.wait()
    assert "Traceback" not in (tmp_path / "log").read_text()
