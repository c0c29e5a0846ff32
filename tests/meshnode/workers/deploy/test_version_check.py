"""A client is warned when its app differs from the nodes' version."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.conftest import ROOT, Cluster

APP = """
import meshnode
import said

app = meshnode.App()

@app.program("say")
def say():
    return lambda inputs: {"answer": said.WORD}
"""
USE = """
import sys
import time
import meshnode
from the_app import app
import beside  # which the nodes don't have

if __name__ == "__main__":
    with meshnode.connect(sys.argv[1], app=app) as mesh:
        while not any(member.app for member in mesh.members()):
            time.sleep(0.05)
        for _ in range(2):
            print(mesh.evaluate("say", [{"answer": "first"}], keep=False).score)
"""


def use(folder: Path, seed: str) -> tuple[list[str], int]:
    """The scores, and how many warnings there were."""
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    done = subprocess.run(
        [sys.executable, "use.py", seed], cwd=folder, env=environment, capture_output=True, text=True, check=True
    )
    return done.stdout.split(), done.stderr.count("runs from another version of the_app:app")


@pytest.mark.slow
def test_version_mismatch_warns_once(tmp_path: Path) -> None:
    there, here = tmp_path / "there", tmp_path / "here"
    there.mkdir()
    (there / "the_app.py").write_text(APP)
    (there / "said.py").write_text("WORD = 'first'\n")
    shutil.copytree(there, here)
    (here / "use.py").write_text(USE)
    (here / "beside.py").write_text("")
    cluster = Cluster(tmp_path)
    try:
        node = cluster.start("node-1", app=str(there / "the_app.py:app"), arguments=("--workers", "1"))
        assert use(here, node.seed) == (["100.0", "100.0"], 0)
        (here / "said.py").write_text("WORD = 'second'\n")
        assert use(here, node.seed) == (["100.0", "100.0"], 1)
        (here / "data.csv").write_text("question,answer\nwhich,first\n")
        arguments = f"eval say data.csv --metric exact --app the_app:app --seed {node.seed}"
        command = [sys.executable, "-m", "meshnode", *arguments.split()]
        done = subprocess.run(command, cwd=here, capture_output=True, text=True, check=False)
        assert "runs from another version" in done.stderr
    finally:
        cluster.close()
