"""Carries runs over from the backup that a new one replaces, if the only store that had them was out of reach.

Clients and short-lived nodes come and go, so a backup cannot wait for them. A run is dropped only if its store has
responded without it, which means that someone has deleted it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path

from msgspec.structs import replace

from meshnode.backup.records import DamagedBackup, End, Header, Record, RunPage, read_records
from meshnode.core.text.counts import counted
from meshnode.errors import ConfigError, InvalidInput, StorageError


def with_carried_runs(records: Iterable[Record], earlier_file: Path) -> Iterator[Record]:
    """Yield a new backup with those runs. Raises MeshError unless the file is an intact backup of the same mesh."""
    earlier = _read(earlier_file)
    complete: set[str] = set()
    for record in records:
        if isinstance(record, Header):
            header = next(earlier)
            if isinstance(header, Header) and header.mesh_id != record.mesh_id:
                raise ConfigError(f"{earlier_file} is the backup of another mesh; name another file, or delete it")
        elif isinstance(record, RunPage) and record.next is None:
            complete.add(record.run_id)
        if isinstance(record, End):
            yield from _carry(earlier, complete, record)
        else:
            yield record


def _read(path: Path) -> Iterator[Record]:
    try:
        with path.open("rb") as file:
            yield from read_records(file.read)
    except DamagedBackup as error:
        raise InvalidInput(f"{path} was not replaced, because {error}; name another file, or delete it") from None
    except OSError as error:
        raise StorageError(f"cannot read the previous backup {path}: {error.strerror}; name another file") from None


def _carry(earlier: Iterable[Record], complete: set[str], end: End) -> Iterator[RunPage | End]:
    carried = 0
    is_wanted = False
    for page in earlier:
        if not isinstance(page, RunPage):
            continue
        if page.run:  # the first page of a run
            has_record = not page.store and page.fence is not None
            is_wanted = not has_record and page.run_id not in complete and page.store not in end.stores
        if is_wanted:
            yield page
            if page.next is None:
                carried += 1
    if carried:
        note = f"{counted(carried, 'run')} from the previous backup stayed, because no reachable host has a copy"
        end = replace(end, runs=end.runs + carried, notes=[*end.notes, note])
    yield end
