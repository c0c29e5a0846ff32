"""Gives each copy of a new run the successful rows of an earlier run: shared if its store has them, or else copied."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

from msgspec.structs import replace

from meshnode.errors import MeshError
from meshnode.storage.copies import Delta
from meshnode.storage.runs import MAX_INDEX, REUSED_ROWS, Finished, Run


class RowSource(NamedTuple):
    """The earlier run. pages: yields its rows in order."""

    run_id: str
    pages: Callable[[], AsyncIterator[list[Finished]]]


class Destination(NamedTuple):
    """A copy of the new run. share: takes the highest index, and returns the last; None if its store lacks the rows."""

    write: Callable[[Delta], Awaitable[None]]
    share: Callable[[int], Awaitable[int]] | None


async def reuse_rows(run: Run, source: RowSource, destinations: Sequence[Destination]) -> None:
    """Give all destinations the same rows, also if the earlier run is still adding more. Raises MeshError."""
    last: int | None = None
    lacking = list(destinations)
    for destination in destinations:
        if destination.share is not None:
            with suppress(MeshError):  # its copy may be gone
                shared = await destination.share(MAX_INDEX if last is None else last)
                if last in (None, shared):
                    last = shared
                    lacking.remove(destination)
                else:
                    await destination.share(-1)  # it lags behind
    copied = -1
    if lacking:
        async for page in source.pages():
            if rows := [row for row in page if not row.failed and (last is None or row.index <= last)]:
                copied = rows[-1].index
                for destination in lacking:
                    await destination.write(Delta(rows=rows))
    marked = replace(run, settings={**run.settings, REUSED_ROWS: (copied if last is None else last) + 1})
    for destination in destinations:
        await destination.write(Delta(marked))
