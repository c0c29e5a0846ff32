"""Runs a Ray benchmark in its own Linux network and PID namespaces: it reaches only loopback and leaves no process."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path


def run_isolated(module, *arguments, python=sys.executable, **options):
    """Run `python -m module arguments --in=DIRECTORY`, with a temporary directory. options: for `subprocess.run`."""
    with tempfile.TemporaryDirectory(prefix="ray") as directory:
        environment = {"PATH": os.environ["PATH"], "PYTHONPATH": os.getcwd(), "RAY_USAGE_STATS_ENABLED": "0"}
        environment |= {"HOME": directory, "RAY_TMPDIR": directory}
        environment["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"  # use loopback instead of detecting an address
        # Without this file, Ray queries cloud metadata services even with usage statistics off.
        Path(directory, "ray_bootstrap_config.yaml").write_text("max_workers: 0\n")
        isolated = ["unshare", "--map-root-user", "--net", "--pid", "--kill-child", "--mount-proc"]
        command = [*isolated, python, "-m", module, *arguments, f"--in={directory}"]
        return subprocess.run(command, env=environment, check=True, **options)
