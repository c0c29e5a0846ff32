"""Collects the DSPy evaluations that a job's processes append to a file; see `startup/_meshnode_evaluations.py`."""

from __future__ import annotations

import threading
from collections.abc import Callable
from itertools import groupby
from pathlib import Path
from typing import BinaryIO

from meshnode.jobs.startup._meshnode_evaluations import MAX_REPORT_BYTES, OPTIMIZING
from meshnode.runs.score_history import ScoreRecorder
from meshnode.storage.runs import Checkpoint

READ_BYTES = 4 * MAX_REPORT_BYTES
MAX_READS = 16  # per call, so that a script that floods the file cannot hold up its log


class EvaluationFile:
    """The reports of one attempt. Methods block, and are thread-safe.

    stored: the history of earlier attempts. score_from: the job's `--score`, if it has one.
    """

    def __init__(self, stored: Checkpoint | None, score_from: str = "") -> None:
        self._recorder = ScoreRecorder(stored)
        self._recorder.history.score_from, self._recorder.history.score = score_from, None
        self._is_unstored = bool(score_from)
        self.summary = self._recorder.history.job_summary()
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
            has_changed, self._is_unstored = self._is_unstored, False
            for _ in range(MAX_READS):
                if self._file is None or not (data := self._file.read(READ_BYTES)):
                    break
                *lines, rest = (self._incomplete + data).split(b"\n")
                self._incomplete = rest[:MAX_REPORT_BYTES]
                for is_mark, group in groupby(lines, OPTIMIZING.__eq__):
                    has_changed |= self._recorder.note_optimizer() if is_mark else self._recorder.add(group, redact)
            if not has_changed:
                return None
            self.summary = self._recorder.history.job_summary()
            return self._recorder.history.checkpoint()

    def set_score(self, score: float) -> None:
        """Give `--score` its value, which the next `collect` returns."""
        with self._lock:
            self._recorder.history.score, self._is_unstored = score, True

    def drop_score(self) -> None:
        """Remove the score from the summary. The history keeps its evaluations."""
        self.summary = {name: value for name, value in self.summary.items() if not name.startswith("score")}

    def close(self) -> None:
        """Close the file."""
        with self._lock:
            if self._file is not None:
                self._file.close()
                self._file = None
