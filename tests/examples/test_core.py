"""The core example runs, and loads no feature."""

import subprocess
import sys
from pathlib import Path

SCRIPT = "import runpy, sys; runpy.run_module('examples.core', run_name='__main__'); print(*sys.modules)"


def test_three_core_nodes_share_a_variable_without_loading_any_feature():
    done = subprocess.run([sys.executable, "-c", SCRIPT], cwd=Path(__file__).parents[2], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    *lines, modules = done.stdout.splitlines()
    assert lines == ["gossip: ['a', 'b', 'c']", "channels: 42", "raft: 0.2"]
    packages = {name.split(".")[1] for name in modules.split() if name.startswith("meshnode.")}
    assert packages == {"_moved", "_package_names", "cluster", "core", "errors", "mesh", "node", "recovery", "state"}
    assert "meshnode.node.controllers" not in modules
