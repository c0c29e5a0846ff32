"""Writes one autosaved run to the default store. While the store fails, writes are buffered in order and retried."""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from meshnode.core.host import failed_writes
from meshnode.core.logs import get_logger
from meshnode.core.text.redaction import hide_in_text
from meshnode.errors import InvalidInput, MeshError, StorageError
from meshnode.storage import default_url, open_runs
from meshnode.storage.runs import Finished, Run, Runs, RunWriter, State, new_run

log = get_logger("meshnode.storage")

MAX_BUFFERED_BYTES = 64 << 20  # for all runs of a node together
_WRITE_BYTES = 2048  # estimated memory of a buffered write, without its payload
_ROW_BYTES = 200  # likewise of a row


class Autosave(RunWriter):
    """A writer whose writes never raise: `problem` describes a failure. Thread-safe; the methods block."""

    def __init__(self) -> None:
        self._failed_writes = failed_writes.current()
        self._lock = threading.RLock()
        self._store: Runs | None = None
        self._run_id = ""
        self._buffer: deque[tuple[Callable[[Runs], object], int]] = deque()
        self._bytes = 0
        self._error: Exception | None = None
        self._lost: str | None = None  # the reason why writes were dropped for good
        self._is_closed = False

    @property
    def problem(self) -> str | None:
        """An error message if part of the run could not be saved, otherwise None."""
        if self._lost is not None:
            return hide_in_text(f"run {self._run_id} was not kept in full: {self._lost}")
        if self._error is None:
            return None
        return hide_in_text(
            f"run {self._run_id} was not kept ({self._error}); {failed_writes.ADVICE}. "
            "The write is retried until the process that ran it exits"
        )

    def create_run(
        self, program: str, *, kind: str = "evaluation", settings: Mapping[str, Any] | None = None, run_id: str = ""
    ) -> Run:
        """Start the run."""
        run = new_run(program, kind, settings, run_id)
        self._run_id = run.run_id

        def create(store: Runs) -> None:
            with suppress(InvalidInput):  # an attempt that seemed to fail has created it
                store.create_run(program, kind=kind, settings=run.settings, run_id=run.run_id)

        self._write(create)
        return run

    def end_run(self, run_id: str, state: State, summary: Mapping[str, Any] | None = None) -> None:
        """Record the run's state, after another attempt at the buffered writes."""
        self._flush()
        self._write(lambda store: store.end_run(run_id, state, summary))

    def append_metric(self, run_id: str, name: str, value: float, *, step: int = 0) -> None:
        """Add one value to the run's history."""
        self._write(lambda store: store.append_metric(run_id, name, value, step=step))

    def checkpoint(self, run_id: str, step: int, state: bytes) -> None:
        """Store the state after a step."""
        self._write(lambda store: store.checkpoint(run_id, step, state), len(state))

    def add_finished(self, run_id: str, rows: Sequence[Finished]) -> None:
        """Store finished rows."""
        self._write(lambda store: store.add_finished(run_id, rows), sum(len(row.outcome) + _ROW_BYTES for row in rows))

    def load_run(self, run_id: str) -> Run:
        """The stored run. Raises StorageError while writes are buffered."""
        with self._lock:
            return self._readable().load_run(run_id)

    def load_finished(self, run_id: str, *, after: int = -1, limit: int = 500) -> list[Finished]:
        """The stored rows. Raises StorageError while writes are buffered."""
        with self._lock:
            return self._readable().load_finished(run_id, after=after, limit=limit)

    def delete_run(self, run_id: str) -> None:
        """Delete the run."""
        self._write(lambda store: store.delete_run(run_id))

    def close(self) -> None:
        """Close the store once all writes are done."""
        with self._lock:
            self._is_closed = True
            if self._error is None:
                self._flush()

    def _readable(self) -> Runs:
        if self._store is None:
            raise StorageError(self.problem or "the run store is closed")
        return self._store

    def _write(self, write: Callable[[Runs], object], size: int = 0) -> None:
        size += _WRITE_BYTES
        with self._lock:
            if self._lost is not None:
                return
            if self._error is not None and self._failed_writes.buffered_bytes + size > MAX_BUFFERED_BYTES:
                self._lost = f"{self._error}, and the retry buffer is full; {failed_writes.ADVICE}"
                log.error("cannot save a run; dropping its remaining rows", run=self._run_id, error=self._lost)
                write, size = lambda store: store.end_run(self._run_id, "stopped"), _WRITE_BYTES  # so it can be resumed
            self._buffer.append((write, size))
            self._bytes += size
            if self._error is None:
                self._flush()
            else:
                self._report(self._error)

    def _flush(self) -> None:
        with self._lock:
            try:
                while self._buffer:
                    if self._store is None:
                        self._store = open_runs(default_url())
                    self._buffer[0][0](self._store)
                    self._bytes -= self._buffer.popleft()[1]
            except (InvalidInput, TypeError, ValueError) as error:  # deleted meanwhile, or not serializable
                self._lost = str(error)
                self._buffer.clear()
                log.warning("cannot save a run; dropping its remaining rows", run=self._run_id, error=self._lost)
            except (MeshError, OSError) as error:
                self._report(StorageError(str(error)))  # a copy without the traceback and its frames
                self._close_store()
                return
            self._error = None
            if self._is_closed:
                self._close_store()
            self._failed_writes.clear(self)

    def _report(self, error: Exception) -> None:
        self._error = error
        self._failed_writes.report(self, "runs", error, partial(asyncio.to_thread, self._flush), self._bytes)

    def _close_store(self) -> None:
        if self._store is not None:
            self._store.close()
            self._store = None
