"""Runs the command line as a subprocess with an isolated runtime directory."""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from tests.support.commands import COMMANDS, Command
from tests.support.waiting import PROCESSES_S, TURNS_S, until


@dataclass(frozen=True)
class Outcome:
    code: int
    out: str
    err: str

    @property
    def json(self) -> Any:
        """The one JSON value on stdout."""
        return json.loads(self.out)

    @property
    def error(self) -> str:
        """The one line on stderr, without `error: `."""
        (line,) = self.err.splitlines()
        assert line.startswith("error: "), self.err
        return line.removeprefix("error: ")


@dataclass(frozen=True)
class Forked:
    """A forked command with the interface of `asyncio.subprocess.Process`."""

    command: Command
    stdout: asyncio.StreamReader
    stderr: asyncio.StreamReader

    def __getattr__(self, name: str) -> Any:
        return getattr(self.command, name)

    async def wait(self) -> int:
        await until(lambda: self.command.returncode is not None, "the command to exit", PROCESSES_S)
        return self.command.wait()

    async def communicate(self) -> tuple[bytes, bytes]:
        out, err, _ = await asyncio.gather(self.stdout.read(), self.stderr.read(), self.wait())
        return out, err


async def _reader(descriptor: int) -> asyncio.StreamReader:
    reader, pipe = asyncio.StreamReader(), os.fdopen(descriptor, "rb", 0)
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), pipe)
    return reader


@dataclass(frozen=True)
class CommandLine:
    """Runs commands in `directory`, which also holds the registry. `close` kills leftover processes."""

    directory: Path
    started: list[Forked | asyncio.subprocess.Process] = field(default_factory=list)

    async def close(self) -> None:
        for process in self.started:
            if process.returncode is None:
                process.kill()
            await process.communicate()

    @property
    def environment(self) -> dict[str, str]:
        clean = {name: value for name, value in os.environ.items() if not name.startswith(("MESHNODE_", "XDG_", "LM_"))}
        root = str(Path(__file__).parents[3])
        return {
            **clean,
            "HOME": str(self.directory),
            "MESHNODE_RUNTIME_DIR": str(self.directory / "run"),
            "PYTHONPATH": root,
            "COLUMNS": "200",
        }

    async def start(self, *arguments: str, **environment: str) -> Forked:
        """Start a command in a process with preloaded imports."""
        (out, child_out), (err, child_err) = os.pipe(), os.pipe()
        with open(child_out, "wb") as stdout, open(child_err, "wb") as stderr:  # noqa: ASYNC230 - pipes
            env = {**self.environment, **environment}
            start = partial(COMMANDS.start, *arguments, out=stdout, err=stderr, env=env, cwd=self.directory)
            command = await asyncio.to_thread(start)
        process = Forked(command, await _reader(out), await _reader(err))
        self.started.append(process)
        return process

    async def start_interpreter(self, *arguments: str, **environment: str) -> asyncio.subprocess.Process:
        """Start a command as a user does, which costs about a second of imports."""
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "meshnode", *arguments),
            cwd=self.directory,
            env={**self.environment, **environment},
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
        self.started.append(process)
        return process

    async def run(self, *arguments: str, **environment: str) -> Outcome:
        """Run a command to completion in a process with preloaded imports."""
        run = partial(
            COMMANDS.run, *arguments, env={**self.environment, **environment}, cwd=self.directory, timeout_s=150
        )
        done = await asyncio.to_thread(run)
        return Outcome(done.returncode, done.stdout, done.stderr)

    async def doctor(self, *arguments: str, until: Callable[[Outcome], Any] = lambda done: done.code == 0) -> Outcome:
        """Run `doctor` until its outcome is as expected, or return the last one.

        Its probes time out within seconds, so it rightly reports a node that a busy machine has stalled.
        """
        deadline = time.monotonic() + TURNS_S
        while not until(outcome := await self.run("doctor", *arguments)) and time.monotonic() < deadline:
            pass
        return outcome
