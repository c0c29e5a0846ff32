"""Starts the demo's processes, waits until they are ready, and cleans them up."""

from __future__ import annotations

import asyncio
import atexit
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any

from meshnode.cli.connection.http_client import get

if TYPE_CHECKING:
    from meshnode.detached.api import RunHandle
    from meshnode.detached.status import RunStatus

ROOT = Path(__file__).resolve().parent.parent
GRACE_S = 5.0


class Failed(Exception):
    """A process exited or never became ready. The message includes the end of its log."""


@dataclass
class Process:
    """A `python -m MODULE` process in its own session. `ready` holds the contents of its ready file."""

    name: str
    popen: subprocess.Popen[bytes]
    log: Path
    ready_file: Path
    ready: dict[str, Any] = field(default_factory=dict)

    async def wait_ready(self, timeout_s: float) -> dict[str, Any]:
        """Wait for the ready file; raises Failed."""
        deadline = time.monotonic() + timeout_s
        while not self.ready_file.exists():
            if self.popen.poll() is not None:
                raise Failed(f"{self.name} exited with {self.popen.returncode} during startup:\n{self._last_lines()}")
            if time.monotonic() > deadline:
                raise Failed(f"{self.name} was not ready within {timeout_s:g} s:\n{self._last_lines()}")
            await asyncio.sleep(0.02)
        self.ready = json.loads(self.ready_file.read_text())
        return self.ready

    def kill(self) -> None:
        """Send SIGKILL to this process but not its children, to simulate a crash."""
        self.popen.kill()
        self.popen.wait()

    def kill_all(self) -> None:
        """Send SIGKILL to the whole process group."""
        os.killpg(self.popen.pid, signal.SIGKILL)
        self.popen.wait()

    def _last_lines(self) -> str:
        lines = self.log.read_text(errors="replace").splitlines()[-8:]
        return "\n".join(f"    {line}" for line in lines) or "    (no output)"


async def wait_for_voters(node: Process, count: int, timeout_s: float = 120.0) -> None:
    """Wait until the node's mesh has this many Raft voters; three survive the loss of one. Raises Failed."""
    deadline = time.monotonic() + timeout_s
    while len((await asyncio.to_thread(get, node.ready["http"], "/status"))["voters"]) < count:
        if time.monotonic() > deadline:
            raise Failed(f"the mesh has fewer than {count} voters after {timeout_s:g} s")
        await asyncio.sleep(0.1)


async def advances(run: RunHandle, stall_s: float, poll_s: float = 0.05) -> AsyncIterator[RunStatus]:
    """Yield a run's status whenever it has got further, until it ends. Raises Failed if it stalls."""
    done, advanced_at = 0, time.monotonic()
    while (status := await run.progress()).status in ("queued", "running"):
        if status.done > done:
            done, advanced_at = status.done, time.monotonic()
            yield status
        elif time.monotonic() - advanced_at > stall_s:
            raise Failed(f"no progress for {stall_s:g} s: {status.reason}")
        await asyncio.sleep(poll_s)


class Processes:
    """A context manager that starts processes and stops them all on exit."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._started: list[Process] = []

    def start(self, name: str, arguments: Sequence[str], *, module: str = "meshnode") -> Process:
        """Start `python -m MODULE ARGUMENTS --ready-file …` in the project's directory."""
        log, ready_file = self._directory / f"{name}.log", self._directory / f"{name}.json"
        with log.open("wb") as out:
            popen = subprocess.Popen(
                [sys.executable, "-m", module, *arguments, "--ready-file", str(ready_file)],
                cwd=ROOT,
                env={**os.environ, "MESHNODE_RUNS": f"sqlite:///{self._directory / name}.db"},  # as on separate hosts
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=subprocess.STDOUT,
                start_new_session=True,  # only the demo receives Ctrl-C, so it can shut down cleanly
            )
        process = Process(name, popen, log, ready_file)
        self._started.append(process)
        return process

    def terminate(self) -> None:
        """Send SIGTERM to every process started so far, without waiting."""
        for process in self._started:
            if process.popen.poll() is None:
                process.popen.terminate()

    def stop(self) -> None:
        """Send SIGTERM to every process, then SIGKILL to their groups after at most GRACE_S."""
        self.terminate()
        deadline = time.monotonic() + GRACE_S
        try:
            for process in self._started:
                process.popen.wait(max(0.0, deadline - time.monotonic()))
        except subprocess.TimeoutExpired:
            pass  # killed below
        finally:
            self._kill_sessions()

    def _kill_sessions(self) -> None:
        # A process group outlives its leader, so this also reaches the workers of a killed node.
        for process in self._started:
            try:
                os.killpg(process.popen.pid, signal.SIGKILL)
            except ProcessLookupError, PermissionError:
                continue  # already gone; macOS raises PermissionError for a group of zombies
            process.popen.wait()

    def __enter__(self) -> Processes:
        # Runs even if a second Ctrl-C cuts `stop` short.
        atexit.register(self._kill_sessions)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.stop()
        atexit.unregister(self._kill_sessions)
