"""The README's steps after a mesh is set up, as a user types them."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path

from tests.docs.pages import ROOT, blocks, readme_blocks
from tests.e2e.conftest import PATIENCE_S
from tests.support.waiting import wait_until

TIMEOUT_S = 3 * PATIENCE_S
TICKETS = ROOT / "examples/tickets"
(INSTALL,) = readme_blocks("meshnode")
APP, _FIRST_TRY, SELECTED, LOAD = readme_blocks("Selecting demos")
CLUSTER_UP, SELECT = _FIRST_TRY.splitlines()
_MESHES, MODEL = readme_blocks("Running a mesh")
BY_SEED, IN_DOCKER = _MESHES.split("\n\n")
(VARIABLE,) = readme_blocks("Sharing a variable")
EXEC, _, SUBMIT = readme_blocks("Running a script")[0].partition("\n")
SCRIPT = (TICKETS / "tune.py").read_text()
OPTIMIZE = next(one.text for one in blocks(ROOT / "docs/dspy.md") if "retrieve=True" in one.text)


class Shell:
    """A user's shell on one host, with an empty home and a project folder in it."""

    def __init__(self, home: Path, installed: Path, temporary: str, prefix: Sequence[str] = ()) -> None:
        self._prefix = prefix
        self.folder = home / "project"
        self.folder.mkdir(parents=True)
        self._exports = ""
        self._environment = {
            "PATH": f"{installed}/bin:/usr/sbin:/usr/bin:/sbin:/bin",
            "HOME": str(home),
            "TMPDIR": temporary,
            "LANG": "C.UTF-8",
            "LITELLM_LOCAL_MODEL_COST_MAP": "True",
        }

    def __call__(self, lines: str) -> str:
        """Run lines, which must all succeed, and return their output. Exported variables persist."""
        command = [*self._prefix, "sh", "-ec", self._exports + lines]
        with tempfile.TemporaryFile("w+") as output:  # a background process would hold a pipe open
            streams = {"stdout": output, "stderr": output}
            try:
                code = subprocess.call(command, **streams, cwd=self.folder, env=self._environment, timeout=TIMEOUT_S)
            except subprocess.TimeoutExpired:
                code = "timed out"
            output.seek(0)
            text = output.read()
        assert code == 0, f"{lines}\n{text}"
        self._exports += "".join(re.findall(r"^export .*\n", lines, re.MULTILINE))
        return text

    def wait_for_model_server(self) -> None:
        """Wait for the server on port 8000, which a person would not outrun."""
        probe = "python -Ic 'import socket; print(socket.socket().connect_ex((\"127.0.0.1\", 8000)))'"
        wait_until(lambda: self(probe) == "0\n", "the model server")


def save_project(shell: Shell) -> None:
    for name in ("support.csv", "triage.py", "tune.py"):
        shutil.copy(TICKETS / name, shell.folder)


def chosen_size(selection: str) -> int:
    """Return the number of demos that the output of `demos select -k auto` marks as chosen."""
    return int(re.search(r"(\d+) .* chosen *$", selection, re.MULTILINE)[1])


def take_the_tour(shell: Shell, server: Shell | None, *, validators: int = 3) -> str:
    """See the channels, watch a variable, select and load demos, and run a script.

    server: where to add the model. Returns the output of the selection.
    """
    status = shell(VARIABLE.replace(" & ", " >../watched 2>&1 & echo $! >../watch.pid "))
    assert all(channel in status for channel in ("inference", "coordination", "telemetry", "real_time"))
    wait_until(lambda: " 0.2" in (shell.folder.parent / "watched").read_text(), "the watch")
    if server is not None:
        server(MODEL)
        server.wait_for_model_server()
    save_project(shell)
    selection = shell(SELECT)
    assert "established" in selection
    assert "not established" not in selection, selection
    assert 'meshnode.dspy.load(program, "demos.json")' in selection
    if validators > 1:
        assert f"of {validators}" in shell("meshnode demos verify demos.json")
    (shell.folder / "load.py").write_text(f"import dspy\n{LOAD}")
    assert shell("python load.py").count("'ticket'") == chosen_size(selection) > 0
    assert "team: accounts" in shell(EXEC)
    (shell.folder / "best.json").unlink()
    output = shell(SUBMIT.splitlines()[0])
    assert "team: accounts" in output
    assert "Bootstrapped 4 full traces" in output
    assert "demos" in json.loads((shell.folder / "results/best.json").read_text())
    return selection
