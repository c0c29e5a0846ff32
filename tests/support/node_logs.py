"""Finds internal errors in node logs. A supervisor restarts a crashed task, so a test may pass in spite of one."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from pathlib import Path
from typing import BinaryIO

SYMPTOMS = ("AssertionError", "task crashed")


class NodeLogs:
    """The log files of node processes. tests/conftest.py calls `check` after every test."""

    def __init__(self) -> None:
        self._watched: list[tuple[BinaryIO, Callable[[], int | None]]] = []
        self._expected: list[str] = []

    def watch(self, path: Path, poll: Callable[[], int | None], offset: int = 0) -> None:
        """Follow a file from `offset` until `poll` returns an exit code."""
        log = path.open("rb")
        log.seek(offset)
        self._watched.append((log, poll))

    def expect(self, text: str) -> None:
        """Allow lines that contain `text` during the current test."""
        self._expected.append(text)

    def check(self, in_process: Iterable[str] = ()) -> None:
        """Fail on unexpected errors in the lines written since the last check, or in the given ones."""
        lines = list(in_process)
        for log, poll in list(self._watched):
            has_exited = poll() is not None
            lines += [f"{log.name}: {line}" for line in log.read().decode(errors="replace").splitlines()]
            if has_exited:
                self._watched.remove((log, poll))
                log.close()
        expected, self._expected = self._expected, []
        errors = [line for line in lines if _contains(line, SYMPTOMS) and not _contains(line, expected)]
        if errors:
            raise AssertionError("\n".join([f"nodes logged {len(errors)} internal errors:", *errors[:10]]))


def _contains(line: str, texts: Iterable[str]) -> bool:
    return any(text in line for text in texts)


NODE_LOGS = NodeLogs()
