"""The run store protocol and its record types."""

from __future__ import annotations

import re
import secrets
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any, Literal, Protocol, TypeAlias

import msgspec

from channels.text import readable
from consensus.machines.runs import sweep_of
from meshnode.core.text.suggestions import MAX_COMPARED, did_you_mean
from meshnode.errors import InvalidInput
from meshnode.errors import StorageError as StorageError
from meshnode.storage.run_owner import run_by_us

State: TypeAlias = Literal["running", "done", "stopped", "failed"]
BUDGET = "budget_usd"  # the name of the history points that hold each budget given to an attached run

MAX_INDEX = 2**63 - 1
PAGE_ROWS = 500
PAGE_BYTES = 2 << 20  # the row that reaches this size ends a page
SUGGESTED_RUNS = 20  # the newest runs, whose names are compared with an unknown one
LAST = "last"
NAME = "name"  # the setting that holds a name to use instead of the id
MESH = "mesh"  # the setting that holds the id of the mesh in which a run was made

_current_mesh: ContextVar[str] = ContextVar("mesh of new runs", default="")
_RUN_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")


class Run(msgspec.Struct, frozen=True, kw_only=True):
    """One evaluation or optimization. Times are Unix timestamps.

    `summary` holds the result once the run ends, and its owner until then; see `run_owner`.
    """

    run_id: str
    kind: str
    program: str
    created: float
    state: State = "running"
    settings: dict[str, Any] = {}
    summary: dict[str, Any] | None = None


class Point(msgspec.Struct, frozen=True):
    """One value of one metric in a run's history."""

    name: str
    value: float
    step: int
    at: float


class Checkpoint(msgspec.Struct, frozen=True):
    """A run's state after a step, as opaque bytes."""

    step: int
    state: bytes


#: A job's setting: the rows below this index are those of the job that it reuses, which has paid for them.
REUSED_ROWS = "reused_rows"


class Finished(msgspec.Struct, frozen=True, omit_defaults=True):
    """A finished example: `digest` is the hash of its input, and `outcome` is the serialized row.

    is_reused: set when it is read; see `REUSED_ROWS`.
    """

    index: int
    digest: bytes
    score: float
    failed: bool
    outcome: bytes
    is_reused: bool = False


class Scored(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A finished example's score, without its outcome."""

    index: int
    digest: bytes
    score: float
    failed: bool


class RunWriter(Protocol):
    """The part of `Runs` that a run in progress uses."""

    def create_run(
        self, program: str, *, kind: str = "evaluation", settings: Mapping[str, Any] | None = None, run_id: str = ""
    ) -> Run:
        """Create a run with the given or a generated id, and JSON `settings`.

        Raises InvalidInput if the id is taken.
        """
        ...

    def end_run(self, run_id: str, state: State, summary: Mapping[str, Any] | None = None) -> None:
        """Record a run's final state, or "running" when it is resumed."""
        ...

    def load_run(self, run_id: str) -> Run:
        """Load a run by id."""
        ...

    def append_metric(self, run_id: str, name: str, value: float, *, step: int = 0) -> None:
        """Add one value to the run's history."""
        ...

    def checkpoint(self, run_id: str, step: int, state: bytes) -> None:
        """Store or replace the checkpoint for a step."""
        ...

    def add_finished(self, run_id: str, rows: Sequence[Finished]) -> None:
        """Store finished examples atomically. An existing index keeps its row, unless that row failed."""
        ...

    def load_finished(self, run_id: str, *, after: int = -1, limit: int = 500) -> list[Finished]:
        """Return the stored rows with an index above `after`, in order."""
        ...


class RunReader(Protocol):
    """The read-only methods of `Runs` for a single run. Remote nodes implement them too."""

    def load_run(self, run_id: str) -> Run:
        """Load a run by id."""
        ...

    def load_finished(self, run_id: str, *, after: int = -1, limit: int = 500) -> list[Finished]:
        """Return the stored rows with an index above `after`, in order."""
        ...

    def load_history(self, run_id: str, name: str | None = None) -> list[Point]:
        """All values of one metric, or of all, in the order they were added."""
        ...

    def load_checkpoint(self, run_id: str) -> Checkpoint | None:
        """Return the latest checkpoint, or None."""
        ...

    def load_scores(self, run_id: str, *, first: int = 0, last: int = MAX_INDEX) -> list[Scored]:
        """Return the scores of rows `first` to `last` in order. Omits outcomes, so it is cheap for large runs."""
        ...

    def load_rows(self, run_id: str, indexes: Sequence[int]) -> list[Finished]:
        """Return the rows with these indexes in order, skipping missing ones."""
        ...

    def close(self) -> None:
        """Release resources. Idempotent."""
        ...


class Runs(RunWriter, RunReader, Protocol):
    """A run store. Writes are durable on return: they survive SIGKILL and a restart.

    Methods raise StorageError if the store fails, and InvalidInput for an unknown run.
    """

    def list_runs(self, *, limit: int = 100, before: float | None = None) -> list[Run]:
        """List runs, newest first, optionally only those created before a time."""
        ...

    def put_run(self, run: Run, history: Sequence[Point]) -> None:
        """Create or replace a run and its history exactly as given, as from a backup. Its rows stay."""
        ...

    def size(self, run_id: str) -> int:
        """Return a run's approximate size in bytes."""
        ...

    def sizes(self, run_ids: Sequence[str]) -> dict[str, int]:
        """Return the approximate sizes of several runs; 0 for unknown ones."""
        ...

    def delete_run(self, run_id: str) -> None:
        """Delete a run and all its data."""
        ...

    def shrink(self) -> None:
        """Reclaim the disk space of deleted runs, if the backend does not do so itself."""
        ...


@contextmanager
def runs_in_mesh(mesh_id: str) -> Iterator[None]:
    """Tag the runs created in this context with a mesh id, so that the members of that mesh may read them."""
    token = _current_mesh.set(mesh_id)
    try:
        yield
    finally:
        _current_mesh.reset(token)


def is_managed_by_mesh(run: Run) -> bool:
    """Return whether this is a detached run of the current mesh. One that outlived its mesh is an ordinary run."""
    return bool(run.settings.get("detached")) and run.settings.get(MESH) == _current_mesh.get()


def new_run(program: str, kind: str, settings: Mapping[str, Any] | None, run_id: str) -> Run:
    """Build a new run record. Generated ids start with a timestamp, so they sort by age."""
    now = time.time()
    if mesh_id := _current_mesh.get():
        settings = {MESH: mesh_id, **(settings or {})}
    return Run(
        run_id=check_run_id(run_id or new_run_id(now)),
        kind=kind,
        program=readable(program),
        created=now,
        settings=storable(settings or {}),
        summary=run_by_us(),
    )


def new_run_id(now: float | None = None) -> str:
    """Generate the id of a run that starts now."""
    return f"{time.strftime('%Y%m%d-%H%M%S', time.gmtime(now))}-{secrets.token_hex(3)}"


def is_generated_id(run: str) -> bool:
    """Return whether this has the form of the ids that `new_run` generates, or of a sweep's member."""
    return re.fullmatch(r"\d{8}-\d{6}-[0-9a-f]{6}", run) is not None or bool(sweep_of(run))


def storable(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Sanitize string settings that UTF-8 cannot encode, so that any store accepts them."""
    return {key: readable(value) if isinstance(value, str) else value for key, value in settings.items()}


def one_per_index(rows: Sequence[Finished]) -> list[Finished]:
    """Deduplicate a batch by the rule of `add_finished`, and sort it."""
    chosen: dict[int, Finished] = {}
    for row in rows:
        if row.index not in chosen or chosen[row.index].failed:
            chosen[row.index] = row
    return [chosen[index] for index in sorted(chosen)]


def load_page(
    store: RunReader | RunWriter, run_id: str, after: int, last: int = MAX_INDEX, only: Sequence[int] | None = None
) -> list[Finished]:
    """Return the next rows above `after` and up to `last`, in order; none only if none is left.

    only: up to `PAGE_ROWS` indexes to choose from. Our stores have a method of this name, which reads just the rows
    that it returns, about `PAGE_BYTES` at most. A user's store need not have it.
    """
    source: Any = store
    if hasattr(source, "load_page"):
        rows: list[Finished] = source.load_page(run_id, after, last, only)
        return rows
    rows = source.load_finished(run_id, after=after) if only is None else source.load_rows(run_id, only)
    return [row for row in rows if after < row.index <= last]


def page_indexes(sizes: Iterable[Sequence[int]]) -> list[int]:
    """Return the indexes of one page, given (index, bytes) of the next rows. Consumes no more of them than it needs."""
    indexes, total = [], 0
    for index, size in sizes:
        indexes.append(index)
        if (total := total + size) >= PAGE_BYTES or len(indexes) == PAGE_ROWS:
            break
    return indexes


def check_run_id(run_id: str) -> str:
    """Validate and return a run id, which may become a file name. Raises InvalidInput."""
    if not _RUN_ID.fullmatch(run_id):
        raise InvalidInput(f"{run_id!r} is not a valid run id; use 1 to 64 letters, digits, '.', '_' or '-'")
    return run_id


def user_in(by: str | None) -> str:
    """Return the user in a run's `by` setting, which is USER@HOST or only a name."""
    return (by or "").rsplit("@", 1)[0][:100]


def resolve_run(store: Runs, run: str) -> Run:
    """Load the first of `matching_runs`. Raises InvalidInput or StorageError."""
    found = next(matching_runs(store, run), None)
    if found is None:
        raise no_such_run(run, store.list_runs(limit=MAX_COMPARED))
    return found


def matching_runs(store: Runs, run: str) -> Iterator[Run]:
    """Yield the run with this id, and then those with this name, newest first. "last" matches any name."""
    with suppress(InvalidInput):
        yield store.load_run(run)
    yield from (found for found in all_runs(store) if run in (LAST, found.settings.get(NAME)))


def all_runs(store: Runs) -> Iterator[Run]:
    """Yield a store's runs, newest first."""
    before = None
    while page := store.list_runs(limit=200, before=before):
        yield from page
        before = page[-1].created


def no_such_run(run_id: str, known: Sequence[Run]) -> InvalidInput:
    """Build the error for an unknown run, listing the newest ones. known: the runs to suggest, newest first."""
    there = ", ".join(run.run_id for run in known[:5]) or "none yet"
    hint = did_you_mean(run_id, [LAST, *filter(None, (run.settings.get(NAME) for run in known))], end=" ")
    return InvalidInput(f"there is no run {run_id!r}; {hint}recent runs: {there}")
