"""Collects the DSPy evaluations that a job's processes append to a file; see `startup/_meshnode_evaluations.py`."""

from __future__ import annotations

import threading
from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO

from meshnode.jobs.startup._meshnode_evaluations import MAX_REPORT_BYTES
from meshnode.runs.score_history import ScoreRecorder
from meshnode.storage.runs import Checkpoint

READ_BYTES = 4 * MAX_REPORT_BYTES
MAX_READS = 16  # per call, so that a script that floods the file cannot hold up its log


class EvaluationFile:
    """The reports of one attempt. stored: the history of earlier attempts. Methods block, and are thread-safe."""

    def __init__(self, stored: Checkpoint | None) -> None:
        self._recorder = ScoreRecorder(stored)
        self.summary = self._recorder.history.summary()
        self._file: BinaryIO | None = None
        self._incomplete = b""
        self._lock = threading.Lock()

    def create(self, path: Path) -> None:
        """Create the file, and keep it open, so that the script cannot put another in its place. Raises OSError."""
        with self._lock:
            self._file = path.open("w+b", buffering=0)

    def collect(self, redact: Callable[[str], str]) -> Checkpoint | None:
        """Read the new reports, and return the history to store if they have changed it."""
        with self._lock:
            has_changed = False
            for _ in range(MAX_READS):
                if self._file is None or not (data := self._file.read(READ_BYTES)):
                    break
                *lines, rest = (self._incomplete + data).split(b"\n")
                self._incomplete = rest[:MAX_REPORT_BYTES]
                has_changed |= self._recorder.add(lines, redact)
            if not has_changed:
                return None
            self.summary = self._recorder.history.summary()
            return self._recorder.history.checkpoint()

    def close(self) -> None:
        """Close the file."""
        with self._lock:
            if self._file is not None:
                self._file.close()
                self._file = None
