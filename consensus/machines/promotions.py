"""Promoted program states: for each program, a stack of versions whose top is its default state.

    entry              stack     history
    Promote(qa, a)     1         promote 1
    Promote(qa, b)     1 2       promote 2
    RollBack(qa)       1         rollback 1
    Promote(qa, c)     1 3       promote 3     numbers are never reused
    RollBack(qa) x 2             rollback 1, rollback 0     0 is the program as its app builds it

States are opaque here. Times and names come from the proposer, and are only stored.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Literal, TypeAlias

import msgspec

from consensus.machines.values import MAX_NAME_LENGTH, Refusal, refuse

MAX_PROGRAMS = 1_000
MAX_VERSIONS = 20  # retained for rollbacks, per program
MAX_HISTORY = 100
MAX_STATE_BYTES = 500 << 10  # fits in one command
MAX_TOTAL_BYTES = 64 << 20
MAX_LABEL = 300
LAST_TIME = 253_402_300_799  # the end of the year 9999


class Promote(msgspec.Struct, array_like=True, frozen=True, tag="promotion.add"):
    """Make a state the default. A state with the current digest changes nothing.

    at: Unix time in seconds. release: the number of the release that has built it, if any (releases.py).
    """

    program: str
    state: bytes
    digest: str
    source: str = ""
    by: str = ""
    at: float = 0.0
    release: int = 0


class RollBack(msgspec.Struct, array_like=True, frozen=True, tag="promotion.back"):
    """Return to the version that was current before the current one was promoted."""

    program: str
    by: str = ""
    at: float = 0.0
    release: int = 0


Action: TypeAlias = Literal["promote", "rollback"]
Command: TypeAlias = Promote | RollBack
COMMANDS = (Promote, RollBack)


class HistoryEntry(msgspec.Struct, array_like=True, frozen=True, tag="promotion"):
    """A change, and the version that it made current. Also the result of each command."""

    action: Action
    version: int
    digest: str
    source: str
    by: str
    at: float


class Version(msgspec.Struct, array_like=True, frozen=True):
    """A retained state. previous: the number that a rollback returns to."""

    number: int
    previous: int
    state: bytes
    digest: str
    source: str


class ProgramRecord(msgspec.Struct, array_like=True, frozen=True):
    """One program's versions and changes, oldest first."""

    versions: tuple[Version, ...] = ()
    history: tuple[HistoryEntry, ...] = ()
    last_number: int = 0

    @property
    def current(self) -> Version | None:
        """The default state, or None if no state is promoted."""
        return self.versions[-1] if self.versions else None


_NEVER_PROMOTED = ProgramRecord()


class Promotions:
    """The records of all programs."""

    def __init__(self) -> None:
        self._records: dict[str, ProgramRecord] = {}

    def __iter__(self) -> Iterator[tuple[str, ProgramRecord]]:
        return iter(self._records.items())

    def of(self, program: str) -> ProgramRecord:
        """Return a program's record, which is empty if it was never promoted."""
        return self._records.get(program, _NEVER_PROMOTED)

    def check(self, command: Command) -> Refusal | None:
        """Return the rejection that the command would get in the current state, or None."""
        if not 0 < len(command.program) <= MAX_NAME_LENGTH:
            return refuse("program", "promotion", f"a name has 1 to {MAX_NAME_LENGTH} characters").refusal
        if len(command.by) > MAX_LABEL or not 0 <= command.at <= LAST_TIME:
            problem: str | None = "the author or time is malformed"
        elif isinstance(command, Promote):
            problem = self._why_not_promoted(command)
        else:
            problem = _why_not_rolled_back(self.of(command.program))
        return None if problem is None else refuse(command.program, "promotion", problem).refusal

    def apply(self, command: Command) -> HistoryEntry | Refusal:
        """Apply a command and return the latest change."""
        if (refusal := self.check(command)) is not None:
            return refusal
        if isinstance(command, Promote):
            return self.add(command)
        return self._change(command.program, self.of(command.program).versions[:-1], "rollback", command.by, command.at)

    def add(self, command: Promote) -> HistoryEntry:
        """Apply a promotion that has passed `check`."""
        record = self.of(command.program)
        current = record.current
        if current is not None and current.digest == command.digest:
            return record.history[-1]
        previous = current.number if current else 0
        added = Version(record.last_number + 1, previous, command.state, command.digest, command.source)
        return self._change(command.program, (*record.versions, added), "promote", command.by, command.at)

    def return_to(self, program: str, version: Version | None, by: str, at: float) -> None:
        """Make an earlier version current, or version 0. One that is no longer in the stack goes on top."""
        record = self.of(program)
        if version == record.current:
            return
        if version is None:
            versions: tuple[Version, ...] = ()
        elif version in record.versions:
            versions = record.versions[: record.versions.index(version) + 1]
        else:
            previous = record.current.number if record.current else 0
            versions = (*record.versions, msgspec.structs.replace(version, previous=previous))
        self._change(program, versions, "rollback", by, at)

    def skip_numbers(self, program: str, last_number: int) -> None:
        """Number a program's next versions above this one."""
        record = self.of(program)
        self._records[program] = msgspec.structs.replace(record, last_number=max(record.last_number, last_number))

    def dump(self) -> bytes:
        """Serialize the records for a snapshot."""
        return msgspec.msgpack.encode(self._records)

    def restore(self, data: bytes) -> None:
        """Replace all records with the result of `dump`. Raises msgspec.DecodeError."""
        self._records = msgspec.msgpack.decode(data, type=dict[str, ProgramRecord])

    def _change(self, program: str, versions: tuple[Version, ...], action: Action, by: str, at: float) -> HistoryEntry:
        record = self.of(program)
        now = versions[-1] if versions else Version(0, 0, b"", "", "")
        entry = HistoryEntry(action, now.number, now.digest, now.source, by, at)
        history = (*record.history, entry)[-MAX_HISTORY:]
        self._records[program] = ProgramRecord(versions[-MAX_VERSIONS:], history, max(record.last_number, now.number))
        return entry

    def _why_not_promoted(self, command: Promote) -> str | None:
        if max(len(command.digest), len(command.source)) > MAX_LABEL:
            return "the digest or source is malformed"
        if len(command.state) > MAX_STATE_BYTES:
            return f"the state has more than {MAX_STATE_BYTES} bytes"
        if command.program not in self._records and len(self._records) >= MAX_PROGRAMS:
            return f"the mesh has promotions of {MAX_PROGRAMS} programs, which is the limit"
        retained = sum(len(one.state) for record in self._records.values() for one in record.versions)
        if retained + len(command.state) > MAX_TOTAL_BYTES:
            return f"promoted states total {MAX_TOTAL_BYTES >> 20} MiB at most; roll back unused programs"
        return None


def _why_not_rolled_back(record: ProgramRecord) -> str | None:
    if record.current is None:
        return "no state is promoted, so there is nothing to roll back"
    if len(record.versions) == 1 and record.current.previous:
        return f"only {MAX_VERSIONS} versions are retained; promote the earlier run or file again"
    return None
