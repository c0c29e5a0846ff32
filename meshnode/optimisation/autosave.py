"""Saves an optimisation to the requested store, or autosaves it to the user's default store.

Autosave never fails the optimisation and has retention limits; see `meshnode.evaluation.autosave`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

from meshnode.evaluation.autosave import EVERY_S, AutosaveJournal, autosave_settings, autosaving
from meshnode.evaluation.journal import REFUSED, SPAN, Journal, RunJournal, delete_if_empty
from meshnode.evaluation.store import default_url, open_runs
from meshnode.evaluation.store.buffered_writer import Autosave
from meshnode.evaluation.store.runs import Run, Runs
from meshnode.optimisation.history import KIND, History, begin, leave_run_open, resume


class AutosavedHistory(History):
    """An autosaved history: a store that fails is retried, and never fails the optimisation."""

    def __init__(self, store: Autosave, run: Run, every: int) -> None:
        super().__init__(store, run, {}, {}, every)
        self._store = store

    @property
    def save_error(self) -> str | None:
        """A message for the caller if the store lacks any part of the run."""
        return self._store.problem

    def journal(self, number: int) -> Journal | None:
        """The journal for a trial's rows."""
        journal = RunJournal(self._runs, self._run, first=number * SPAN, end=leave_run_open, every_s=EVERY_S)
        return AutosaveJournal(journal, self._store)


@asynccontextmanager
async def open_history(
    run: str | None, runs: Runs | str | None, program: str, settings: Mapping[str, Any], *, every: int, keep: bool
) -> AsyncIterator[History | None]:
    """Open the history selected by `run` and `runs`, or an autosaved one if `keep` is set.

    Closes any store that it opened. A run rejected before its first row is deleted.
    """
    if run is None and runs is None:
        async with _autosaved(program, settings, every=every) if keep else _none() as history:
            yield history
        return
    store = await asyncio.to_thread(open_runs, runs or default_url()) if isinstance(runs, str | None) else runs
    begun: History | None = None
    try:
        if run is not None:
            yield await asyncio.to_thread(partial(resume, store, run, program, settings, every=every))
        else:
            begun = await asyncio.to_thread(partial(begin, store, program, settings, every=every))
            yield begun
    except REFUSED:
        if begun is not None:
            await asyncio.to_thread(delete_if_empty, store, begun.run_id)
        raise
    finally:
        if store is not runs:
            await asyncio.to_thread(store.close)


@asynccontextmanager
async def _none() -> AsyncIterator[None]:
    yield None


@asynccontextmanager
async def _autosaved(program: str, settings: Mapping[str, Any], *, every: int) -> AsyncIterator[History | None]:
    async with autosaving() as store:
        run = await asyncio.to_thread(
            partial(store.create_run, program, kind=KIND, settings={**settings, **autosave_settings()})
        )
        yield AutosavedHistory(store, run, every)
