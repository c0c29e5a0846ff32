"""Users' machines, each with its own home folder, that run commands."""

from __future__ import annotations

import json
import os
import signal
from contextlib import suppress
from pathlib import Path

from meshnode.cluster.security.user_key import user_key_file
from tests.e2e.conftest import PATIENCE_S, processes_with
from tests.support.commands import COMMANDS, ROOT
from tests.support.ports import free_base


class Machine:
    def __init__(self, home: Path) -> None:
        self.home, self.flags = home, f"--name {home.name} --port {free_base()}"
        (home / "run").mkdir(parents=True)
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("XDG_")}
        self.environment = inherited | {"HOME": str(home), "XDG_RUNTIME_DIR": str(home / "run")}
        self.environment |= {"PYTHONPATH": str(ROOT), "MESHNODE_BIND": "127.0.0.1", "MESHNODE_RUNTIME_DIR": ""}

    def __call__(self, line: str, *, code: int = 0) -> str:
        """Run a command, and return its stdout followed by its stderr."""
        done = COMMANDS.run(*line.split(), env=self.environment, cwd=self.home, timeout_s=2 * PATIENCE_S)
        assert done.returncode == code, done.stdout + done.stderr
        errors = [one for one in done.stderr.splitlines() if not one.startswith("warning: ")]
        assert not code or len(errors) == 1, done.stderr
        return done.stdout + done.stderr

    def json(self, line: str):
        return json.loads(self(f"{line} --json").splitlines()[0])

    def alive(self) -> list[str]:
        return [one["name"] for one in self.json("members") if one["state"] == "alive"]


def kill_nodes(home: Path) -> None:
    for pid in processes_with("HOME", str(home)):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


class Laptop:
    """Runs commands in a project folder, with an empty home and no node."""

    def __init__(self, cluster, *flags):
        self.folder, self.flags = cluster.folder / "project", flags
        self.folder.mkdir()
        home = cluster.folder / "laptop"
        self.environment = cluster.environment | {"MESHNODE_RUNTIME_DIR": str(home / "run"), "MESHNODE_RUNS": ""}
        self.environment |= {"HOME": str(home), "XDG_STATE_HOME": str(home / "state")}

    def __call__(self, command, *arguments, code=0):
        words = [*command.split(), *self.flags, *arguments]
        done = COMMANDS.run(*words, env=self.environment, cwd=self.folder, timeout_s=600)
        assert done.returncode == code, done.stdout + done.stderr
        return done


def home_of(folder: Path, host: str) -> dict[str, str]:
    home = folder / f"home-{host}"
    home.mkdir(exist_ok=True)
    places = {"HOME": str(home), "XDG_STATE_HOME": str(home / "state"), "MESHNODE_RUNS": "", "GATE_FOLDER": str(folder)}
    return places | {"MESHNODE_KEY_FILE": str(user_key_file())}  # each home would have its own
