"""Releases: numbered versions of apps, each with the states of its programs.

    entry                          current   qa runs    stored with the release that ends
    Switch(start new, qa=a)        1         version 1
    Promote(qa, b)                 1         version 2
    Switch(start new, end 1, qa=c) 2         version 3  1: qa has version 2
    Switch(start 1, end 2)         1         version 2  2: qa has version 3

A program belongs to at most one current release, whose state for it is the promoted one (promotions.py). One entry
changes both, so no reader sees the code of one release with the state of another.

The proposer decides what starts and ends, and `Switch.revision` rejects a decision that is out of date. Files are only
named here. Times and names come from the proposer.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping

import msgspec
from msgspec.structs import replace

from consensus.machines import promotions
from consensus.machines.promotions import LAST_TIME, MAX_LABEL, HistoryEntry, Promote, Promotions, Version
from consensus.machines.runs import UNFINISHED, RunRecord
from consensus.machines.values import Refusal, refuse

MAX_CURRENT = 100
MAX_ENDED_OF_APP = 10  # retained for rollbacks; more if runs need them
MAX_ENDED = 200
MAX_UNUSED_VERSIONS = 100  # rolled back, but still available by number
CLOCK_SKEW_S = 600.0  # between the proposers of a run and of its release


class Code(msgspec.Struct, frozen=True):
    """Identifies the workers of a release.

    files: the digest of its files. location: the app in them; if empty, each host loads the one in its settings, or
    else `fallback`. installs: false if it runs with the hosts' own packages, whatever it requires.
    """

    files: str
    location: str = ""
    fallback: str = ""
    installs: bool = True


class Release(msgspec.Struct, frozen=True, omit_defaults=True):
    """One version of the app `name`, which is empty for the unnamed app. Its number is 0 until it is stored.

    hosts, tags: restrict where it runs, by host name. is_adopted: a host had it before the mesh knew of it.
    From its build: programs. version: see `Member.app`. timeouts_s: those that programs declare. steps: a digest
    of the predictors and fields of each DSPy program, and of each such role by its path.
    packages, requirements: the versions to install, and the identity of the list from which they were resolved.
    outdated: for each program, the last version that was promoted before its steps last changed.
    replaced: the releases that ended when it last started. ended_at: None while it is current.
    states: once it has ended, the number of each program's last version, unless that is 0.
    """

    code: Code
    name: str = ""
    number: int = 0
    hosts: tuple[str, ...] = ()
    tags: dict[str, str] = {}
    skip_build: bool = False
    is_adopted: bool = False
    by: str = ""
    at: float = 0.0
    programs: tuple[str, ...] = ()
    version: str = ""
    timeouts_s: dict[str, float] = {}
    steps: dict[str, str] = {}
    outdated: dict[str, int] = {}
    requirements: str = ""
    packages: dict[str, str] = {}
    replaced: tuple[int, ...] = ()
    ended_at: float | None = None
    states: dict[str, int] = {}

    @property
    def is_current(self) -> bool:
        """Whether it has not ended."""
        return self.ended_at is None

    def is_for(self, host: str, tags: Mapping[str, str]) -> bool:
        """Return whether a host with this name and these tags should run it."""
        return (not self.hosts or host in self.hosts) and self.tags.items() <= tags.items()


class Switch(msgspec.Struct, array_like=True, frozen=True, tag="release.switch"):
    """Start and end releases, and promote states, all or nothing.

    start: new releases, or stored ones by their number. A new one that has ended is only stored, as the one that the
    others replace. built: the versions with which the new ones were built, unless 0.
    """

    revision: int
    start: tuple[Release, ...] = ()
    end: tuple[int, ...] = ()
    states: tuple[Promote, ...] = ()
    built: dict[str, int] = {}
    by: str = ""
    at: float = 0.0


class Switched(msgspec.Struct, array_like=True, frozen=True, tag="release"):
    """The result of a Switch, and its change for listeners: the numbers of the releases in `start`."""

    numbers: tuple[int, ...]


class _Stored(msgspec.Struct, array_like=True):
    """The part of a snapshot.

    releases: in the order in which they last started or ended. unreleased: each program's version before it belonged
    to a release, unless 0. shelved: the versions that are no longer among their program's, oldest first.
    """

    revision: int = 0
    last_number: int = 0
    releases: dict[int, Release] = {}
    unreleased: dict[str, int] = {}
    shelved: list[tuple[str, Version]] = []


class Releases:
    """The retained releases of all apps. runs: the detached runs, whose releases stay while they may resume."""

    def __init__(self, promoted: Promotions, runs: Iterable[RunRecord]) -> None:
        self._promotions = promoted
        self._runs = runs
        self._stored = _Stored()
        self._owners: dict[str, Release] = {}

    def __iter__(self) -> Iterator[Release]:
        return iter(self._stored.releases.values())

    @property
    def revision(self) -> int:
        """The number of switches so far."""
        return self._stored.revision

    def current(self) -> list[Release]:
        """Return the current releases. The one that started last comes first."""
        return [one for one in reversed(self._stored.releases.values()) if one.is_current]

    def get(self, number: int) -> Release | None:
        """Return a retained release."""
        return self._stored.releases.get(number)

    def of_program(self, program: str) -> Release | None:
        """Return the current release that has a program."""
        return self._owners.get(program)

    def version_in(self, release: Release | None, program: str) -> Version | None:
        """Return a program's state in a release, or else its promoted state. None is version 0."""
        if release is None or release.is_current:
            return self._promotions.of(program).current
        return self.version(program, release.states.get(program, 0))

    def version(self, program: str, number: int) -> Version | None:
        """Return a retained version of a program's state."""
        shelved = (version for name, version in self._stored.shelved if name == program)
        return next((one for one in (*self._promotions.of(program).versions, *shelved) if one.number == number), None)

    def check(self, command: Switch) -> Refusal | None:
        """Return the rejection that the command would get in the current state, or None."""
        if self._is_outdated(command):
            return refuse("release", "conflict", "a release or a state has changed meanwhile; try again").refusal
        for state in command.states:
            if (refusal := self._promotions.check(state)) is not None:
                return refusal
        problem = self._why_invalid(command)
        return None if problem is None else refuse("release", "release", problem).refusal

    def apply(self, command: Switch) -> Switched | Refusal:
        """Apply a command."""
        if (refusal := self.check(command)) is not None:
            return refusal
        stored = self._stored
        stored.revision += 1
        for number in command.end:
            release = stored.releases[number]
            self._store(replace(release, ended_at=command.at, states=self._promoted_numbers(release.programs)))
        taken = [program for one in command.start for program in one.programs if program not in self._owners]
        stored.unreleased |= self._promoted_numbers(taken)
        numbers = self._start(command)
        owners = _by_program(self.current())
        for program in self._owners:
            if program not in owners:
                self._return_to(program, stored.unreleased.pop(program, 0), command)
        self._owners = owners
        for state in command.states:
            before = self._promotions.of(state.program).versions
            self._promotions.add(state)
            self._shelve(state.program, before)
        self._trim()
        return Switched(numbers)

    def apply_promotion(self, command: promotions.Command) -> HistoryEntry | Refusal:
        """Change a program's state, unless that was checked against another release than the current one."""
        owner = self._owners.get(command.program)
        if command.release != (owner.number if owner else 0):
            return refuse(command.program, "conflict", "its app has changed meanwhile; try again").refusal
        before = self._promotions.of(command.program).versions
        result = self._promotions.apply(command)
        self._shelve(command.program, before)
        self._trim()
        return result

    def keep_later(self, later: Releases, at: float) -> None:
        """Add the releases that a later state has beyond these, as ended ones. No number is then used twice."""
        for program, record in later._promotions:
            self._promotions.skip_numbers(program, record.last_number)
        for release in (one for one in later if one.number > self._stored.last_number):
            states = {one: version for one in release.programs if (version := later.version_in(release, one))}
            self._stored.shelved += [one for one in states.items() if self.version(one[0], one[1].number) is None]
            numbers = {program: version.number for program, version in states.items()}
            ended = replace(release, ended_at=release.ended_at or at, states=numbers)
            self._stored.releases = {ended.number: ended, **self._stored.releases}  # a rollback does not undo it
        self._stored.last_number = max(self._stored.last_number, later._stored.last_number)

    def dump(self) -> bytes:
        """Serialize the releases for a snapshot."""
        return msgspec.msgpack.encode(self._stored)

    def restore(self, data: bytes | None) -> None:
        """Replace all releases with the result of `dump`, or with none. Raises msgspec.DecodeError."""
        self._stored = _Stored() if data is None else msgspec.msgpack.decode(data, type=_Stored)
        self._owners = _by_program(self.current())

    def _is_outdated(self, command: Switch) -> bool:
        promoted = {one.program for one in command.states}
        new = (one for one in command.start if not one.number and not one.is_adopted)
        kept = [program for one in new for program in one.programs if program not in promoted]
        numbers = self._promoted_numbers(kept)
        return command.revision != self.revision or any(numbers.get(one) != command.built.get(one) for one in kept)

    def _why_invalid(self, command: Switch) -> str | None:
        times = [command.at, *(one.at for one in command.start)]
        if len(command.by) > MAX_LABEL or not all(0 <= at <= LAST_TIME for at in times):
            return "the author or time is malformed"
        current = {one.number: one for one in self.current()}
        given = [one.number for one in command.start if one.number]
        is_known = current.keys() >= set(command.end) and self._stored.releases.keys() >= set(given)
        if not is_known or len({*given, *command.end}) < len(given) + len(command.end):
            return "it names an unknown release, or one twice"
        after = [one for number, one in current.items() if number not in (*command.end, *given)]
        after += [one for one in command.start if one.number or one.is_current]
        if len(after) > MAX_CURRENT:
            return f"a mesh runs at most {MAX_CURRENT} apps; remove one with `meshnode app remove`"
        if len(_by_program(after)) < sum(len(one.programs) for one in after):
            return "two releases would have the same program"
        return None

    def _promoted_numbers(self, programs: Iterable[str]) -> dict[str, int]:
        return {one: version.number for one in programs if (version := self._promotions.of(one).current)}

    def _store(self, release: Release) -> None:
        self._stored.releases.pop(release.number, None)
        self._stored.releases[release.number] = release

    def _add(self, release: Release) -> Release:
        self._stored.last_number += 1
        return replace(release, number=self._stored.last_number)

    def _start(self, command: Switch) -> tuple[int, ...]:
        """Store the releases that start, return those that had ended to their states, and return all numbers."""
        numbers = []
        replaced = command.end
        for given in command.start:
            stored = self.get(given.number)
            if stored is None and not given.is_current:
                release = self._add(given)
                replaced = (*replaced, release.number)
            elif stored is None:
                release = replace(self._add(given), replaced=replaced)
            elif stored.is_current:
                release = replace(given, replaced=stored.replaced, ended_at=None)
            else:
                release = replace(given, replaced=replaced, ended_at=None, states={})
                for program in given.programs:
                    self._return_to(program, stored.states.get(program, 0), command)
            self._store(release)
            numbers.append(release.number)
        return tuple(numbers)

    def _return_to(self, program: str, number: int, command: Switch) -> None:
        before = self._promotions.of(program).versions
        self._promotions.return_to(program, self.version(program, number), command.by, command.at)
        self._shelve(program, before)

    def _shelve(self, program: str, before: Iterable[Version]) -> None:
        now = {one.number for one in self._promotions.of(program).versions}
        shelved = [(name, one) for name, one in self._stored.shelved if name != program or one.number not in now]
        self._stored.shelved = shelved + [(program, one) for one in before if one.number not in now]

    def _trim(self) -> None:
        """Drop the oldest ended releases, and then the oldest shelved versions that no release uses."""
        stored = self._stored
        replaced = {number for one in self.current() for number in one.replaced}
        ranks: Counter[str] = Counter()
        for release in [one for one in reversed(stored.releases.values()) if not one.is_current]:
            has_room = ranks.total() < MAX_ENDED and (ranks[release.name] < MAX_ENDED_OF_APP or self._has_runs(release))
            if has_room or release.number in replaced:
                ranks[release.name] += 1
            else:
                del stored.releases[release.number]
        used = {state for release in self for state in release.states.items()} | stored.unreleased.items()
        unused = [(name, one.number) for name, one in stored.shelved if (name, one.number) not in used]
        dropped = set(unused[:-MAX_UNUSED_VERSIONS])
        stored.shelved = [(name, one) for name, one in stored.shelved if (name, one.number) not in dropped]

    def _has_runs(self, release: Release) -> bool:
        """Return whether a run that may resume can have started with an ended release."""
        assert release.ended_at is not None
        return any(
            run.status in (*UNFINISHED, "failed")
            and run.spec.program in release.programs
            and release.at - CLOCK_SKEW_S <= run.spec.created_ms / 1000 <= release.ended_at + CLOCK_SKEW_S
            for run in self._runs
        )


def _by_program(releases: Iterable[Release]) -> dict[str, Release]:
    return {program: release for release in releases for program in release.programs}
