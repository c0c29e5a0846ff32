"""What is kept of a run, and what any store of runs must do."""

from __future__ import annotations

import re
import secrets
import time
from collections.abc import Mapping, Sequence
from typing import Any, Literal, Protocol, TypeAlias

import msgspec

from channels.text import readable
from meshnode.errors import InvalidInput
from meshnode.errors import StorageError as StorageError
from meshnode.evaluation.store.run_owner import run_by_us

State: TypeAlias = Literal["running", "done", "stopped", "failed"]

MAX_INDEX = 2**63 - 1
LAST = "last"

_RUN_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")


class Run(msgspec.Struct, frozen=True, kw_only=True):
    """One evaluation or optimisation. Times are seconds since 1970.

    `summary` tells how it went once it ended, and before who has it under way: see
    `meshnode.evaluation.store.run_owner`.
    """

    run_id: str
    kind: str
    program: str
    created: float
    state: State = "running"
    settings: dict[str, Any] = {}
    summary: dict[str, Any] | None = None


class Point(msgspec.Struct, frozen=True):
    """One value of one metric."""

    name: str
    value: float
    step: int
    at: float


class Checkpoint(msgspec.Struct, frozen=True):
    """The state of a run after a step; what the bytes mean is the run's own."""

    step: int
    state: bytes


class Finished(msgspec.Struct, frozen=True):
    """One finished example: `digest` tells its input, `outcome` is the row as its writer packed it."""

    index: int
    digest: bytes
    score: float
    failed: bool
    outcome: bytes


class Scored(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """What is told of a finished example without reading its outcome."""

    index: int
    digest: bytes
    score: float
    failed: bool


class RunWriter(Protocol):
    """The part of `Runs` that a run in progress uses."""

    def create_run(
        self, program: str, *, kind: str = "evaluation", settings: Mapping[str, Any] | None = None, run_id: str = ""
    ) -> Run:
        """A new run, by a new id or this one; raises InvalidInput if it is taken. `settings`: plain JSON values."""
        ...

    def end_run(self, run_id: str, state: State, summary: Mapping[str, Any] | None = None) -> None:
        """Say how it ended; "running" again for one that is resumed."""
        ...

    def load_run(self, run_id: str) -> Run:
        """The run as it is now."""
        ...

    def append_metric(self, run_id: str, name: str, value: float, *, step: int = 0) -> None:
        """Add one value to the run's history."""
        ...

    def checkpoint(self, run_id: str, step: int, state: bytes) -> None:
        """Keep the state after a step; the same step again replaces it."""
        ...

    def add_finished(self, run_id: str, rows: Sequence[Finished]) -> None:
        """Journal finished examples, all or none; an index that is there already keeps its first row."""
        ...

    def load_finished(self, run_id: str, *, after: int = -1, limit: int = 500) -> list[Finished]:
        """Journalled rows with an index above `after`, ascending."""
        ...


class Runs(RunWriter, Protocol):
    """A store of runs. What a method has returned from is durable: it survives SIGKILL and a restart.

    Each raises StorageError if the store fails, and InvalidInput for a run that is not there.
    """

    def list_runs(self, *, limit: int = 100, before: float | None = None) -> list[Run]:
        """The newest first; `before`: of those created earlier than that."""
        ...

    def load_history(self, run_id: str, name: str | None = None) -> list[Point]:
        """All values of one metric, or of all, in the order they were added."""
        ...

    def load_checkpoint(self, run_id: str) -> Checkpoint | None:
        """The state of the highest step."""
        ...

    def load_scores(self, run_id: str, *, first: int = 0, last: int = MAX_INDEX) -> list[Scored]:
        """Every journalled row from index `first` to `last` without its outcome, ascending: little, also of many."""
        ...

    def load_rows(self, run_id: str, indexes: Sequence[int]) -> list[Finished]:
        """The journalled rows with these indexes, ascending; those that are not there are left out."""
        ...

    def size(self, run_id: str) -> int:
        """About how many bytes the run takes."""
        ...

    def sizes(self, run_ids: Sequence[str]) -> dict[str, int]:
        """As `size`, of many at once; a run that is not there takes nothing."""
        ...

    def size_of_all(self) -> int | None:
        """At most how many bytes all runs take together; None where that can't be told without measuring each."""
        ...

    def delete_run(self, run_id: str) -> None:
        """Forget a run with all that was kept of it."""
        ...

    def shrink(self) -> None:
        """Give the room that forgotten runs took back to the disk, where that is not done by itself."""
        ...

    def close(self) -> None:
        """Give back what is open; safe to call twice."""
        ...


def new_run(program: str, kind: str, settings: Mapping[str, Any] | None, run_id: str) -> Run:
    """A run as it begins; a made-up id begins with its time, so that ids sort by age."""
    now = time.time()
    chosen = run_id or f"{time.strftime('%Y%m%d-%H%M%S', time.gmtime(now))}-{secrets.token_hex(3)}"
    return Run(
        run_id=check_run_id(chosen),
        kind=kind,
        program=readable(program),
        created=now,
        settings=storable(settings or {}),
        summary=run_by_us(),
    )


def storable(settings: Mapping[str, Any]) -> dict[str, Any]:
    """The settings as a run has them: a name in them may hold what UTF-8 can't carry, and then no store could."""
    return {key: readable(value) if isinstance(value, str) else value for key, value in settings.items()}


def check_run_id(run_id: str) -> str:
    """The id, if it is one; it becomes a file's name. Raises InvalidInput."""
    if not _RUN_ID.fullmatch(run_id):
        raise InvalidInput(f"{run_id!r} is no id of a run; use 1 to 64 letters, digits, '.', '_' or '-'")
    return run_id


def run_called(store: Runs, run: str) -> Run:
    """The run of that id; "last" is the newest, unless one is called that. Raises InvalidInput, StorageError."""
    try:
        return store.load_run(run)
    except InvalidInput:
        there = store.list_runs(limit=1) if run == LAST else []
        if not there:
            raise
        return there[0]


def no_such_run(run_id: str, known: Sequence[Run]) -> InvalidInput:
    """The error for a run that is not there, with the newest ones that are."""
    there = ", ".join(run.run_id for run in known[:5]) or "none yet"
    return InvalidInput(f"there is no run {run_id!r}; the newest: {there}")
