"""The main entry points document their arguments and errors, and their examples run as written."""

import inspect
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from pkgutil import resolve_name

import pytest

from tests.docs.docstring_examples import examples
from tests.docs.pages import ROOT
from tests.docs.readme_tour import CLUSTER_UP, SELECT, TICKETS

ENTRY_POINTS = """
connect Node CoreNode.call Node.evaluate App.program App.metric App.variable read_examples variables_at
BlockingMesh.evaluate BlockingMesh.optimize BlockingMesh.remote BlockingMesh.hold
node.blocking.demos.BlockingDemos.select jobs.blocking_api.BlockingJobs.submit
runs.load dspy.Optimize dspy.load testing.Cluster
"""


@pytest.mark.parametrize("name", ENTRY_POINTS.split())
def test_an_entry_point_documents_its_arguments_and_errors_and_has_an_example(name):
    documented = resolve_name(f"meshnode.{name}")
    text = inspect.getdoc(documented)
    assert re.findall(r"^(\w+):$", text, re.MULTILINE) == ["Args", "Raises", "Examples"]
    arguments = text.partition("\nArgs:\n")[2].partition("\n\n")[0]
    parameters = [one for one in inspect.signature(documented).parameters if one != "self"]
    assert re.findall(r"^    \**(\w+): ", arguments, re.MULTILINE) == parameters
    assert documented.__qualname__ in examples()


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_the_examples_run_on_the_local_cluster(tmp_path):
    folder = shutil.copytree(TICKETS, tmp_path / "tickets")
    environment = {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "PYTHONPATH": str(ROOT),
        "HOME": str(tmp_path),
        "MESHNODE_DISCOVER_MODELS": "false",
        "LANG": "C.UTF-8",
    }

    def run(command):
        done = subprocess.run(command.split(), cwd=folder, env=environment, text=True, capture_output=True)
        assert done.returncode == 0, done.stdout + done.stderr

    try:
        run(f"{CLUSTER_UP} --app triage:app")
        run(SELECT)
        run("python -m tests.docs.docstring_examples")
    finally:
        run("meshnode cluster down")
