"""Starts a node in the background, and waits until it serves."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from meshnode.core.host.private_files import private_opener

_POLL_S = 0.05


def spawn(
    command: Sequence[str], log: Path, environment: Mapping[str, str] | None = None, folder: Path | None = None
) -> subprocess.Popen[bytes]:
    """Start a process in a new session, so that Ctrl-C or closing the terminal does not stop it."""
    with open(log, "ab", opener=private_opener) as output:
        return subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            env=environment,
            cwd=folder,
            start_new_session=True,
        )


def wait_until(condition: Callable[[], object], timeout_s: float) -> bool:
    """Poll a condition, and return whether it came to hold in time."""
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(_POLL_S)
    return True
