"""The core example runs, and loads no feature."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = "import runpy, sys; runpy.run_module('examples.core', run_name='__main__'); print(*sys.modules)"


@pytest.mark.slow
def test_three_core_nodes_use_all_channels_and_survive_a_kill_without_loading_any_feature():
    done = subprocess.run([sys.executable, "-c", SCRIPT], cwd=Path(__file__).parents[2], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    *lines, modules = done.stdout.splitlines()
    assert [re.sub(r"[\d.]+ s of", "N s of", line) for line in lines] == [
        "members: ['a', 'b', 'c']",
        "  inference: 6 words",
        "  coordination: a responds on coordination",
        "  telemetry: a has used N s of CPU",
        "  real_time: its last count is 6",
        "a is lost, and the rules are now {'skip': ['the', 'no']}",
        "  inference: 4 words",
        "  coordination: b responds on coordination",
        "  telemetry: b has used N s of CPU",
        "  real_time: its last count is 4",
    ]
    packages = {name.split(".")[1] for name in modules.split() if name.startswith("meshnode.")}
    assert packages == {"_package_names", "cluster", "core", "errors", "mesh", "node", "recovery", "state"}
    assert "meshnode.node.controllers" not in modules
