"""Persists each finished `forward` call, so that rerunning a script repeats no requests.

A forward is keyed by its state, inputs, model and settings, plus its occurrence number: an uncached model can respond
differently to identical requests. A result is durable before the caller sees it. Exceptions are not stored, so failed
calls run again. The scores of the session's evaluations are stored too, as a job's are.
"""

from __future__ import annotations

import hashlib
import sys
import threading
from collections import Counter
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import dspy

from meshnode.core.run_warnings import current_warnings, warn_of_outcome
from meshnode.core.serialization import pack, unpack
from meshnode.core.text.redaction import hide_in_text
from meshnode.errors import BudgetUsedUp
from meshnode.evaluation.failures import budget_error_of
from meshnode.evaluation.forward_rows import KIND
from meshnode.evaluation.request import PreparedRun
from meshnode.evaluation.run_writer import OpenRun, stored_budget
from meshnode.integrations.dspy.replayed_models import (
    GENERATION,
    SERVERS,
    MeshModels,
    choose_salt,
    replaced_since,
    servers_of,
)
from meshnode.jobs.startup._meshnode_evaluations import EvaluationObserver
from meshnode.programs.tasks.result import TaskError
from meshnode.runs.score_history import ScoreRecorder
from meshnode.storage.runs import Finished, check_run_id
from meshnode.storage.trial_rows import all_rows

_MODELS = "model_fingerprints"  # the setting with those of the run's first execution


def key_of(example: bytes, state: bytes) -> bytes:
    """Hash a forward's serialized call and state."""
    whole = hashlib.sha256(len(state).to_bytes(8, "big"))
    whole.update(state)
    whole.update(example)
    return whole.digest()


def _script_name() -> str | None:
    """Return the running script's file name; None in a notebook, and for `python -m PACKAGE`."""
    name = Path(getattr(sys.modules.get("__main__"), "__file__", None) or "").name
    return None if name in ("", "__main__.py") else name


class ForwardJournal:
    """Stores the `forward` calls of one run. Thread-safe; call `close` when done.

    models: the mesh's now. If the stored forwards may have used one that is another model now, all get other keys.
    warnings: those of the run. budget_usd: the given budget, or else the run's latest.

    Raises InvalidInput if the run is of another kind, StorageError if the store can't be used.
    """

    def __init__(
        self, run: str, runs: str | None = None, models: MeshModels | None = None, budget_usd: float | None = None
    ) -> None:
        models = models or MeshModels({}, {})
        self.warnings = current_warnings()
        prepared = PreparedRun(KIND, _script_name() or run, details={_MODELS: sorted(models.servers.items()) or None})
        self._open_run = OpenRun(runs, prepared, run_id=check_run_id(run), budget_usd=budget_usd)
        self.run = run
        self._lock = threading.Lock()
        self._seen: Counter[bytes] = Counter()
        self._replies: dict[bytes, bytes] = {}
        self._unsaved: list[Finished] = []  # after a failed write; retried with the next one
        self._next = 0
        self.resumed = 0
        self.budget_error: BudgetUsedUp | None = None
        try:
            for finished in all_rows(self._open_run.store, run):
                self._replies[finished.digest], self._next = finished.outcome, finished.index + 1
            first = dict(self._open_run.run.settings.get(_MODELS, ()))
            salt, replaced = choose_salt(first, map(unpack, self._replies.values()) if models.servers else (), models)
            for model in replaced:
                warn_of_outcome(
                    f"{model} is another model than when run {run} began, so its earlier results are not used"
                )
            self._salt = salt.encode()
            self._unsaved_generation = {GENERATION: [salt, models.servers]}
            store = self._open_run.resumed_from
            self.budget_usd = budget_usd if store is None else stored_budget(store, run)
            self._scores = ScoreRecorder(None if store is None else store.load_checkpoint(run))
        except BaseException as error:
            self._open_run.close(error)
            raise
        self._observer = EvaluationObserver(self._add_evaluation)
        self._observer.attach(dspy.Evaluate)

    def occurrence(self, key: bytes) -> bytes:
        """Return a unique key for the next occurrence of `key`."""
        with self._lock:
            number = self._seen[key]
            self._seen[key] += 1
        return hashlib.sha256(key + number.to_bytes(8, "big") + self._salt).digest()[:16]

    def find(self, key: bytes, lms: Iterable[Any] = ()) -> dict[str, Any] | None:
        """Return the stored reply for a forward, or None. lms: the models that its program has now."""
        stored = self._replies.get(key)
        if stored is None:
            return None
        with self._lock:
            self.resumed += 1
        reply = dict(unpack(stored))
        for model in replaced_since(reply, servers_of(lms)):
            self.warnings.add(
                f"run {self.run} replays the results of {model}, but the program now has another model or server; "
                "if that answers differently, use a new run name",
                is_outcome=True,
            )
        return reply

    def keep(self, key: bytes, reply: Mapping[str, Any], lms: Iterable[Any] = ()) -> None:
        """Store a reply durably, unless the key is already stored."""
        with self._lock:
            if key in self._replies:
                return
            origin = {SERVERS: servers_of(lms), **self._unsaved_generation}
            data = self._replies[key] = pack({**reply, **origin}, name="reply")
            self._unsaved_generation = {}
            index, self._next = self._next, self._next + 1
            self._unsaved.append(Finished(index, key, 0.0, False, data))
            self._flush()

    def note_error(self, error: Exception) -> None:
        """Remember whether a forward failed because a budget was used up."""
        self.budget_error = self.budget_error or budget_error_of(TaskError.from_exception(error))

    def close(self, *, done: bool) -> None:
        """Record the run's final state and close the store."""
        self._observer.detach(dspy.Evaluate)
        with self._open_run as run, self._lock:
            self._flush()
            summary = {"forwards": self._next, "resumed": self.resumed, **self._scores.history.summary()}
            run.end("done" if done else "stopped", summary)

    def _add_evaluation(self, report: bytes) -> None:
        with self._lock:
            if self._scores.add([report], hide_in_text):
                history = self._scores.history.checkpoint()
                self._open_run.store.checkpoint(self.run, history.step, history.state)

    def _flush(self) -> None:
        self._open_run.add(self._unsaved)
        self._unsaved = []
