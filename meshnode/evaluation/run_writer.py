"""Writes a run to a store: creation or resumption, the heartbeat, rows, the final state, and clean-up.

    with OpenRun(store, prepared) as run:               # blocking
    async with open_run(store, prepared) as run:        # asyncio

With durability "each_row", a row counts once it is committed, and a failing store fails the run. With "background"
(autosave), rows count immediately and go to the user's default store, whose failures are retried and never fail the
run.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import AbstractContextManager, ExitStack, asynccontextmanager, closing, nullcontext, suppress
from types import TracebackType
from typing import Any, Literal, TypeAlias

import msgspec

from meshnode.core.actor import current_user
from meshnode.core.cleanup import uninterrupted
from meshnode.core.host.user_directories import unix_user
from meshnode.core.run_warnings import current_warnings
from meshnode.errors import AppError, BudgetUsedUp, InvalidInput, MeshError, TooLarge, UnknownMethod
from meshnode.evaluation import forward_rows
from meshnode.evaluation.request import LABELS, METRICS, PROMOTION, PreparedRun, RunRequest
from meshnode.evaluation.results import EvaluationResult
from meshnode.programs.metric_labels import is_labels_error
from meshnode.recovery import Reason
from meshnode.storage import default_url, open_runs
from meshnode.storage.buffered_writer import Autosave
from meshnode.storage.run_liveness import RunHeartbeat, claim_run
from meshnode.storage.runs import BUDGET, Finished, Run, Runs, RunWriter, State, resolve_run, storable
from meshnode.storage.trial_rows import TrialRows

Durability: TypeAlias = Literal["each_row", "background"]

#: Errors that indicate an invalid request, which a retry cannot fix.
REFUSED = (AppError, InvalidInput, TooLarge, UnknownMethod)
#: Settings that are stored only if set, and must match all the same.
_OMITTED = {METRICS: None, LABELS: None, "model": None, "teacher": None, "val": None, "test": None}


class OpenRun:
    """A run that this process writes, until `close`. Methods block; rows may be added from several threads.

    It stores the `current_warnings`, and adds those of a resumed run to them.

    runs: a store or its URL; by default the user's. resume: the id or name of a run to resume there.
    run_id: resume the run with this id, or create it. budget_usd: is stored for `stored_budget`.

    Raises StorageError, or InvalidInput if the run to resume is unknown, detached or has other settings.
    """

    def __init__(
        self,
        runs: Runs | str | None,
        prepared: PreparedRun,
        *,
        resume: str | None = None,
        run_id: str = "",
        durability: Durability = "each_row",
        budget_usd: float | None = None,
    ) -> None:
        self.is_background = durability == "background"
        self.state = prepared.state  # a resumed run keeps the promoted state that it started with
        self.resumed_from: Runs | None = None
        self._warnings = current_warnings()
        self._outcome: tuple[State, Mapping[str, Any] | None] | None = None
        self._score: tuple[float, int] | None = None
        self._has_rows = self._is_discarded = False
        self._dropped_rows: str | None = None
        with ExitStack() as stack:
            self.store: Runs | Autosave
            if self.is_background:
                self.store = Autosave()
            else:
                self.store = open_runs(runs or default_url()) if isinstance(runs, str | None) else runs
            if self.store is not runs:
                stack.callback(self.store.close)
            self.run = self._open(prepared, resume, run_id)
            if budget_usd is not None:
                self.store.append_metric(self.run.run_id, BUDGET, budget_usd)
            self._stack = stack.pop_all()
        self.run_id = self.run.run_id
        self._heartbeat = RunHeartbeat(self.store, self.run_id, self._warnings)
        self._heartbeat.store_warnings()

    @property
    def save_error(self) -> str | None:
        """An error message if part of an autosaved run could not be saved, otherwise None."""
        return (self.store.problem or self._dropped_rows) if isinstance(self.store, Autosave) else None

    @property
    def had_finished(self) -> bool:
        """Whether the run was complete when it was resumed."""
        return self.resumed_from is not None and self.run.state == "done"

    def add(self, rows: Iterable[Finished], *, trial: int = 0) -> None:
        """Store rows of a trial atomically."""
        self._has_rows = True
        try:
            self._heartbeat.store_warnings()  # first, because a resumed run does not repeat the rows that caused them
            TrialRows(self.run_id, trial).add(self.store, rows)
        except Exception as error:
            if not self.is_background:
                raise
            self._dropped_rows = f"run {self.run_id} was not kept in full: {type(error).__name__}"

    def report(self, progress: msgspec.Struct) -> None:
        """Store the latest progress in the background."""
        self._heartbeat.report(progress)

    def end(self, state: State, summary: Mapping[str, Any] | None) -> None:
        """Set the final state that `close` stores."""
        self._outcome = state, summary

    def end_with(self, result: EvaluationResult | None) -> None:
        """Like `end`, for an evaluation. None means that it failed."""
        if result is None:
            return
        if 0 < result.examples == result.failed:
            self.end("failed", result.summary())
        elif result.complete:
            self.end("done", result.summary())
            self._score = result.score, result.examples
        else:
            self.end("stopped", result.summary())

    def discard(self) -> None:
        """Make `close` delete the run."""
        self._is_discarded = True

    def close(self, error: BaseException | None = None) -> None:
        """Store the final state, and close a store that was opened for this run.

        Without a final state the run has failed, except that a resumed run without new rows stays as it was. A new run
        that `error` rejected before its first row is deleted.
        """
        with self._stack:
            self._heartbeat.end()
            is_untouched = not self._has_rows
            is_rejected = isinstance(error, REFUSED) and not is_labels_error(error)  # that may follow paid calls
            if self._is_discarded or (is_rejected and is_untouched and self.resumed_from is None):
                with suppress(MeshError):  # do not mask the original error
                    self.store.delete_run(self.run_id)
                return
            # Even the first execution of a detached run resumes it, so it has no earlier outcome to restore.
            is_pending = self.run.state == "running" and self.run.settings.get("detached")
            has_failed = is_pending and isinstance(error, Exception) and not isinstance(error, BudgetUsedUp)
            if self._outcome is None and is_untouched and self.resumed_from is not None and not has_failed:
                self.store.end_run(self.run_id, self.run.state, self.run.summary)
                return
            state, summary = self._outcome or ("failed", None)
            if isinstance(error, MeshError) and error.reason == Reason.OUTAGE and not self.run.settings.get("detached"):
                self._warnings.add(str(error), is_outcome=True, is_shown=True)
            if warnings := self._warnings.to_summary():
                summary = {**(summary or {}), **warnings}
            self.store.end_run(self.run_id, state, summary)
            if self._score is not None:
                self.store.append_metric(self.run_id, "score", self._score[0], step=self._score[1])

    def __enter__(self) -> OpenRun:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close(error)

    def _open(self, prepared: PreparedRun, resume: str | None, run_id: str) -> Run:
        store, found = self.store, None
        if isinstance(store, Autosave):
            assert resume is None, "an autosaved run is always new"
            return _create(store, prepared, run_id)
        if resume is not None:
            found = resolve_run(store, resume)
        elif run_id:
            with suppress(InvalidInput):
                found = store.load_run(run_id)
        if found is None:
            return _create(store, prepared, run_id)
        identity = dict(prepared.identity)
        if self.state is None and PROMOTION in found.settings and (stored := store.load_checkpoint(found.run_id)):
            self.state = stored.state
            identity.pop("state", None)
        if prepared.kind != forward_rows.KIND:  # a DSPy session's program is only a title
            identity = {"program": prepared.program, **identity}
        _check_resumable(found, prepared.kind, identity)
        self._warnings.restore(found.summary)
        claim_run(store, found.run_id, self._warnings.to_summary())
        self.resumed_from = store
        return found


@asynccontextmanager
async def open_run(request: RunRequest, prepared: PreparedRun) -> AsyncIterator[OpenRun | None]:
    """Open the run that a request's `run`, `runs` and `keep` select. Yields None if no store is involved."""
    is_autosaved = request.run is None and request.runs is None
    if not isinstance(request.run, str | None) or (is_autosaved and not request.keep):
        yield None
        return
    durability: Durability = "background" if is_autosaved else "each_row"
    opening = asyncio.ensure_future(
        asyncio.to_thread(
            OpenRun, request.runs, prepared, resume=request.run, durability=durability, budget_usd=request.budget_usd
        )
    )

    async def close(error: BaseException | None) -> None:
        await asyncio.wait([opening])  # cancellation does not stop its thread
        if not opening.cancelled() and opening.exception() is None:
            await asyncio.to_thread(opening.result().close, error)

    failure: BaseException | None = None
    try:
        yield await asyncio.shield(opening)
    except BaseException as error:
        failure = error
        raise
    finally:
        await uninterrupted(close(failure))  # a second Ctrl-C must not lose the final state


async def with_stored_budget[R: RunRequest](request: R) -> R:
    """Give a request that resumes a run, and names no budget, the latest budget of that run."""

    def read() -> float | None:
        with opened_store(request.runs) as store:
            return stored_budget(store, resolve_run(store, request.run).run_id)

    if request.budget_usd is not None or not isinstance(request.run, str):
        return request
    return msgspec.structs.replace(request, budget_usd=await asyncio.to_thread(read))


def stored_budget(store: Runs, run_id: str) -> float | None:
    """Return the latest budget that an attached run was given, if any. Blocks."""
    given = store.load_history(run_id, BUDGET)
    return given[-1].value if given else None


def opened_store(runs: Runs | str | None) -> AbstractContextManager[Runs]:
    """Open a store by its URL, or the user's, for a block. One that is given open stays open."""
    return closing(open_runs(runs or default_url())) if isinstance(runs, str | None) else nullcontext(runs)


def user_at_host() -> str:
    """Return USER@HOST for the current user."""
    return f"{current_user() or unix_user()}@{os.uname().nodename.split('.')[0]}"


def _create(store: RunWriter, prepared: PreparedRun, run_id: str) -> Run:
    settings = {**prepared.settings, "by": user_at_host()}
    run = store.create_run(prepared.program, kind=prepared.kind, settings=settings, run_id=run_id)
    if prepared.state is not None:
        store.checkpoint(run.run_id, 0, prepared.state)  # the settings only hold its digest
    return run


def _check_resumable(run: Run, kind: str, identity: Mapping[str, Any]) -> None:
    """Raise InvalidInput if the run differs in a setting that it has stored."""
    if run.kind != kind:
        raise InvalidInput(
            f"run {run.run_id} is of kind {run.kind!r}, not {kind!r}; resume it with the command that started it, or "
            "start a new run"
        )
    now = msgspec.json.decode(msgspec.json.encode(storable({**_OMITTED, **identity})))
    for name, before in {"program": run.program, **_OMITTED, **run.settings}.items():
        if name == LABELS and before is None:
            continue  # the run may have ended for lack of the option
        if name in now and now[name] != before:
            raise InvalidInput(
                f"run {run.run_id} has {name} {before!r}, not {now[name]!r}; resume it with its original settings, or "
                "start a new run"
            )
