"""Reads the runs of a store in bounded pages, and writes such pages to another store. All functions block.

A page is one short transaction, so writers are never held up for long. A run only grows, and its description and
checkpoint are read before its rows, so a copy of a run in progress is as valid as the run was after a crash.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Collection, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import msgspec

from meshnode.backup.records import Cursor, RunPage
from meshnode.detached.notifications import WEBHOOK_PART
from meshnode.detached.shipment import MANIFEST
from meshnode.errors import InvalidInput, StorageError
from meshnode.recovery import Reason
from meshnode.storage import default_url, open_runs
from meshnode.storage.copies import PRUNED, Delta
from meshnode.storage.disk_space import why_full
from meshnode.storage.files import FileRuns
from meshnode.storage.runs import MESH, PAGE_BYTES, Run, Runs, load_page
from meshnode.storage.sql_copies import SqlCopies
from meshnode.storage.sql_engines import EXCLUSIVE, storage_error

LISTED = 1000

_decode_delta = msgspec.msgpack.Decoder(Delta).decode


@contextmanager
def opened(url: str | None = None) -> Iterator[tuple[Runs, str]]:
    """Open a store, and yield it with its id, which is empty if it cannot hold detached runs."""
    url = url or default_url()
    is_sql = url.startswith(("sqlite:///", "postgres"))
    with closing(SqlCopies(url) if is_sql else open_runs(url)) as store:
        yield store, store.prepare().id if isinstance(store, SqlCopies) else ""


@contextmanager
def _opened_for_reading() -> Iterator[tuple[Runs, str]]:
    """Like `opened` for the default store, but create nothing in an SQLite store whose disk is full."""
    is_full = why_full() is not None
    url = default_url(create=not is_full)
    if is_full and url.startswith("sqlite:///"):
        url, tables = _probe(url)
        if "meshnode_store" not in tables:  # it has never held a detached run
            with closing(open_runs(url if "meshnode_runs" in tables else ":memory:")) as store:
                yield store, ""
            return
    with opened(url) as found:
        yield found


def _probe(url: str) -> tuple[str, set[str]]:
    """Return a URL with which an SQLite store on a full disk can be read, and its tables. Raises StorageError."""
    file = Path(url.removeprefix("sqlite:///")).absolute()
    if not file.exists() or not file.stat().st_size:
        return url, set()

    def tables(locking_mode: str) -> set[str]:
        with closing(sqlite3.connect(file)) as database:
            database.execute(f"PRAGMA locking_mode = {locking_mode}")
            return {name for (name,) in database.execute("SELECT name FROM sqlite_master")}

    with suppress(sqlite3.Error):  # there is no room for the WAL's index, unless another connection has it open
        return url, tables("NORMAL")
    try:
        return url + EXCLUSIVE, tables("EXCLUSIVE")
    except sqlite3.Error as error:
        raise storage_error(url, error) from None


def list_runs(meshes: Collection[str], before: float | None) -> tuple[str, list[str], float | None]:
    """Return the default store's id, the ids of some runs of these meshes, and the next `before`, if there are more."""
    with _opened_for_reading() as (store, store_id):
        runs = store.list_runs(limit=LISTED, before=before)
        if isinstance(store, FileRuns):
            store_id = store.identify()
    ids = [run.run_id for run in runs if run.settings.get(MESH, "") in meshes]
    return store_id, ids, runs[-1].created if len(runs) == LISTED else None


def read_pages(meshes: Collection[str], run_ids: Sequence[str], cursor: Cursor) -> tuple[list[RunPage], int]:
    """Return the next pages of some runs, starting at a cursor in the first, and the number of runs that are done.

    A run that was deleted meanwhile, is damaged here, or belongs to another mesh, gets no last page.
    """
    pages: list[RunPage] = []
    size = 0
    with _opened_for_reading() as (store, _):
        for done, run_id in enumerate(run_ids):
            at: Cursor | None = ("history", -1) if done else cursor
            try:
                run = store.load_run(run_id)
                while at is not None and run.settings.get(MESH, "") in meshes:
                    if size >= PAGE_BYTES:
                        return pages, done
                    pages.append(_read_page(store, run, at))
                    at, size = pages[-1].next, size + len(pages[-1].delta) + len(pages[-1].run)
            except InvalidInput:
                continue
            except StorageError as error:
                if error.reason != Reason.DAMAGED:
                    raise
                pages.append(RunPage(run_id, msgspec.msgpack.encode(Delta()), at, is_damaged=True))
    return pages, len(run_ids)


def _read_page(store: Runs, run: Run, at: Cursor) -> RunPage:
    run_id, (section, after) = run.run_id, at
    if section == "history":
        fence = store.fences(run_id).get(run_id) if isinstance(store, SqlCopies) else None
        last = store.load_checkpoint(run_id)
        delta = Delta(points=store.load_history(run_id), checkpoints=[last] if last else [])
        following: Cursor = ("rows", -1) if fence is None else ("parts", MANIFEST - 1)
        return RunPage(run_id, msgspec.msgpack.encode(delta), following, msgspec.json.encode(run), fence)
    if isinstance(store, SqlCopies):
        delta = store.read_page(run_id, section, after)
        if delta.parts and delta.last == WEBHOOK_PART:  # a credential
            delta = store.read_page(run_id, section, WEBHOOK_PART)
    else:
        delta = Delta(rows=load_page(store, run_id, after))
    if delta.last is not None:
        return RunPage(run_id, msgspec.msgpack.encode(delta), (section, delta.last))
    return RunPage(run_id, msgspec.msgpack.encode(delta), ("rows", -1) if section == "parts" else None)


def decode_page(page: RunPage) -> tuple[Run | None, Delta]:
    """Return a page's content. Raises msgspec.DecodeError."""
    return msgspec.json.decode(page.run, type=Run) if page.run else None, _decode_delta(page.delta)


def write_page(store: Runs, page: RunPage, min_fence: int = 0) -> None:
    """Add a page to a store. Idempotent. Later rows that the store has stay, and so does a run that it has seen end.

    min_fence: for a detached run. It is written first, so that no node of the replaced epoch removes the rest.
    """
    run_id, (run, delta) = page.run_id, decode_page(page)
    if isinstance(store, SqlCopies) and (page.fence is not None or delta.parts):
        fences = (min_fence, page.fence or 0, store.fences(run_id).get(run_id, 0))
        store.put_copy(run_id, max(one for one in fences if one != PRUNED), delta.parts)
    if run is not None and not _is_as_recent(store, run):
        store.put_run(run, delta.points)
        for checkpoint in delta.checkpoints:
            store.checkpoint(run_id, checkpoint.step, checkpoint.state)
    if delta.rows:
        store.add_finished(run_id, delta.rows)


def _is_as_recent(store: Runs, run: Run) -> bool:
    try:
        known = store.load_run(run.run_id)
    except InvalidInput:
        return False
    return run.state == "running" or known.state == "done"
