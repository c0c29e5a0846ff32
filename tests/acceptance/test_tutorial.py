"""Executes the shell blocks of docs/guides/optimize.md as written, apart from their ports."""

import json
import os
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import httpx

from tests.support.commands import ROOT
from tests.support.ports import free_base
from tests.support.waiting import wait_until


def test_tutorial(tmp_path):
    base = free_base()
    ports = {"7700": base, "7705": base + 5, "8001": free_base()}

    def with_free_ports(text):
        return re.sub("|".join(ports), lambda found: str(ports[found[0]]), text)

    folder = Path(shutil.copytree(ROOT / "examples/tickets", tmp_path / "tickets"))
    (folder / "models.toml").write_text(with_free_ports((folder / "models.toml").read_text()))
    page = with_free_ports((ROOT / "docs/guides/optimize.md").read_text())
    start, compare, optimize, check, promote, call, roll_back, stop = re.findall(r"```sh\n(.*?)```", page, re.DOTALL)
    environment = {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "HOME": str(tmp_path),
        "MESHNODE_RUNTIME_DIR": str(tmp_path / "run"),
        "PYTHONPATH": str(ROOT),
        "LANG": "C.UTF-8",
    }

    def shell(script):
        done = subprocess.run(["bash", "-ec", script], cwd=folder, env=environment, text=True, capture_output=True)
        assert done.returncode == 0, done.stdout + done.stderr
        return done

    def responds(url):
        try:
            return httpx.get(url, trust_env=False).is_success
        except httpx.TransportError:
            return False

    with ExitStack() as stack:
        model, node = start.split(" &\n")
        server = stack.enter_context(subprocess.Popen(["bash", "-c", f"exec {model}"], cwd=folder, env=environment))
        stack.callback(server.terminate)
        wait_until(lambda: responds(f"http://127.0.0.1:{ports['8001']}/v1/models"), "the stand-in model")
        stack.callback(shell, stop)
        shell(node)
        assert responds(f"http://127.0.0.1:{base + 5}/readyz")

        table = shell(compare).stdout
        assert re.search(r"small.* 0\.00", table), table
        assert re.search(r"big.* 0\.00", table), table

        def reflections():
            spent = json.loads(shell("meshnode spend --by model --json").stdout)
            return sum(one["calls"] for one in spent if one["model"] == "big")

        before = reflections()
        assert "held-out score" in shell(optimize).stdout
        assert reflections() > before

        assert re.search(r"which is +better", shell(check).stdout)
        assert "version 1: best.json" in shell(promote).stdout
        served = json.loads(shell(call).stdout)
        assert (served["prediction"], served["version"]) == ({"answer": "shipping"}, 1)
        shell("meshnode eval triage held_out.csv --metric exact --fail-under 75")

        rolled_back, response, *history = shell(roll_back).stdout.splitlines()
        assert "version 0" in rolled_back
        assert json.loads(response)["version"] == 0
        assert json.loads(response)["prediction"] != served["prediction"]
        assert re.findall(r"promote|rollback", "\n".join(history)) == ["rollback", "promote"]
