"""Runs a private redis-server on a loopback port and a Unix socket."""

from __future__ import annotations

import os
import shutil
import subprocess
import time
from pathlib import Path

import pytest

from tests.support.ports import free_base

TIMEOUT_S = 30.0


class RedisServer:
    """A Redis process with append-only persistence. `options` are extra command-line arguments."""

    def __init__(self, folder: Path, *options: str) -> None:
        self.folder = folder
        self.port = free_base()
        self.socket = folder / "redis.sock"
        self.url = f"redis://127.0.0.1:{self.port}/0"
        self._options = options
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> RedisServer:
        """Start or restart the server with its existing data, and wait until it is ready."""
        program = shutil.which("redis-server")
        assert program is not None, "see `redis_server`"
        self._process = subprocess.Popen(
            [program, "--bind", "127.0.0.1", "--port", str(self.port), "--unixsocket", str(self.socket), "--dir",
             str(self.folder), "--save", "", "--appendonly", "yes", "--logfile", "redis.log", *self._options]
        )  # fmt: skip
        deadline = time.monotonic() + TIMEOUT_S
        while "Ready to accept connections" not in self.log()[self._told :]:
            assert self._process.poll() is None, self.log()
            assert time.monotonic() < deadline, self.log()
            time.sleep(0.01)
        return self

    def log(self) -> str:
        """Return the server log."""
        path = self.folder / "redis.log"
        return path.read_text() if path.exists() else ""

    def kill(self) -> None:
        """Simulate a crash, leaving the files intact."""
        assert self._process is not None
        self._process.kill()
        self._process.wait()
        self._told = len(self.log())

    _told = 0

    def stop(self) -> None:
        """Stop the server if it is running."""
        if self._process is not None and self._process.poll() is None:
            self._process.kill()
            self._process.wait()


def need_redis() -> None:
    """Skip the test if Redis is unavailable; fail in CI."""
    missing = [
        requirement
        for requirement, there in (("redis-server", shutil.which("redis-server")), ("redis-py", _has_client()))
        if not there
    ]
    if missing:
        assert not os.environ.get("CI"), f"in CI Redis is a must, and {' and '.join(missing)} is missing"
        pytest.skip(f"no {' and no '.join(missing)}")


def _has_client() -> bool:
    from importlib.util import find_spec

    return find_spec("redis") is not None
