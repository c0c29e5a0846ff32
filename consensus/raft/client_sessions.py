"""Client sessions: exactly-once application of retried commands (§8; dissertation §6.3).

A client that gets no response must retry, perhaps with another leader. Results are cached in the replicated state, so
any leader can detect the duplicate.

    client                          log (any leader)               table, the same on every node
    open                            7: Open                        session 7 = {}
    sequence 1: "add 5"             8: Run(7, 1, 0, "add 5")       runs; session 7 = {1: "5"}
      no response: retries          9: Run(7, 1, 0, "add 5")       returns "5", runs nothing
    sequence 2, acknowledges 1     10: Run(7, 2, 1, "add 1")       drops 1, runs; session 7 = {2: "6"}
    batch of 3 to 5                11: Runs(7, 3, 2, 3, "add 1 1 1")   three commands in one entry

A session's id is the index of its Open, so a duplicate Open only leaves an idle session. A client may have many
commands in flight, in any order; `acknowledged` is cumulative. When the table is full, the least recently used session
is evicted. Its client gets `Expired`, and the outcome of its pending commands is unknown.

A state machine passes every COMMAND entry to one `ClientSessions` and includes `dump()` in its snapshots.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Annotated, Any, NamedTuple, TypeAlias

import msgspec
from msgspec import Meta

from consensus.nested_msgpack import MALFORMED, decode

Natural: TypeAlias = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]


class Open(msgspec.Struct, array_like=True, frozen=True, tag=0):
    """Begin a session."""


class Close(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """End a session."""

    session: Natural


class Run(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=2):
    """Run a command once. The client has received all results up to `acknowledged`."""

    session: Natural
    sequence: Natural
    acknowledged: Natural
    command: bytes


class Runs(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=4):
    """A batch of `count` commands in one entry, numbered from `sequence`. Tag 3 is used by machines/composite.py."""

    session: Natural
    sequence: Natural
    acknowledged: Natural
    count: Annotated[int, Meta(ge=1, le=1 << 16)]
    commands: bytes


class Opened(msgspec.Struct, frozen=True):
    """The result of an Open: the new session's id."""

    session: int


class Closed(msgspec.Struct, frozen=True):
    """The result of a Close, whether or not the session existed."""


class Applied(msgspec.Struct, frozen=True, gc=False):
    """The command's result, either new or cached. For Runs, a single packed result for the batch."""

    result: bytes


class CommandOutcomes(msgspec.Struct, frozen=True):
    """Per-command outcomes of a Runs that has no packed result. Applied results appear as plain bytes."""

    outcomes: list[bytes | Outcome]


class Expired(msgspec.Struct, frozen=True):
    """The session is unknown or was evicted; this attempt did not run."""


class Stale(msgspec.Struct, frozen=True):
    """A duplicate of an acknowledged command; it was not run again."""


class Unacknowledged(msgspec.Struct, frozen=True):
    """The session's result cache is full, so the command did not run. Acknowledge results and retry."""


class Malformed(msgspec.Struct, frozen=True):
    """The entry is not a session command; nothing was run."""


Outcome: TypeAlias = Opened | Closed | Applied | CommandOutcomes | Expired | Stale | Unacknowledged | Malformed


class Packing(NamedTuple):
    """A state machine's callbacks for batched commands.

    run(index, packed, count): apply a batch and return a packed result or a list; None, with no effect, if malformed.
    commands(packed): split a batch into commands; None if malformed.
    answers(packed_result): split a packed result into individual results.
    """

    run: Callable[[int, bytes, int], bytes | list[bytes] | None]
    commands: Callable[[bytes], list[bytes] | None]
    answers: Callable[[bytes], list[bytes]]


_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Any] = msgspec.msgpack.Decoder(Open | Close | Run | Runs)
_run_decoder = msgspec.msgpack.Decoder(Run)
_runs_decoder = msgspec.msgpack.Decoder(Runs)
_RUN_PREFIX = _encoder.encode(Run(0, 0, 0, b""))[:2]  # an array of five, tagged 2
_RUNS_PREFIX = _encoder.encode(Runs(0, 0, 0, 1, b""))[:2]
_EXPIRED, _STALE, _UNACKNOWLEDGED, _MALFORMED, _CLOSED = Expired(), Stale(), Unacknowledged(), Malformed(), Closed()


#: Encodes a session command as entry data.
encode: Callable[[Open | Close | Run | Runs], bytes] = _encoder.encode


def command_in(entry: bytes) -> bytes | None:
    """Extract the state machine's command or batch from an entry, or return None."""
    try:
        command = decode(_decoder, entry)
    except MALFORMED:
        return None
    if isinstance(command, Run):
        return command.command
    if isinstance(command, Runs):
        return command.commands
    return None


class Table(msgspec.Struct, array_like=True):
    """The result cache of one session.

    answers: results by sequence number, all above `acknowledged`.
    packs: (count, packed result) by first sequence number; may be partly acknowledged.
    """

    acknowledged: int = 0
    answers: dict[int, bytes] = {}
    packs: dict[int, tuple[int, bytes]] = {}

    def cached_count(self) -> int:
        """Return the number of unacknowledged results."""
        if not self.packs:
            return len(self.answers)
        packed = sum(first + count - 1 - max(first - 1, self.acknowledged) for first, (count, _) in self.packs.items())
        return len(self.answers) + packed

    def knows_any(self, first: int, count: int) -> bool:
        """Whether any sequence number in the range has a cached result."""
        last = first + count - 1
        if self.answers and not self.answers.keys().isdisjoint(range(first, last + 1)):
            return True
        return any(begin <= last and first < begin + length for begin, (length, _) in self.packs.items())

    def forget(self, to: int) -> None:
        """Discard the results that the client has acknowledged, up to `to`."""
        answers, packs = self.answers, self.packs
        if answers:
            if to - self.acknowledged <= len(answers):
                for sequence in range(self.acknowledged + 1, to + 1):
                    answers.pop(sequence, None)
            else:  # for a large jump, scan the cache instead of the range
                for sequence in [each for each in answers if each <= to]:
                    del answers[sequence]
        if packs:
            for first in [first for first, (count, _) in packs.items() if first + count - 1 <= to]:
                del packs[first]
        self.acknowledged = to


_dump_decoder = msgspec.msgpack.Decoder(list[tuple[int, Table]])


class ClientSessions:
    """The table of client sessions.

    `run(index, command)` applies a command and returns its result. Without `packing`, Runs are treated as malformed.
    """

    def __init__(
        self,
        run: Callable[[int, bytes], bytes],
        *,
        packing: Packing | None = None,
        limit_sessions: int = 4096,
        limit_answers: int = 4096,
    ) -> None:
        self._run = run
        self._packing = packing
        self._limit_sessions = limit_sessions
        self._limit_answers = limit_answers
        self._tables: dict[int, Table] = {}  # least recently used first

    def __len__(self) -> int:
        return len(self._tables)

    def apply(self, index: int, data: bytes) -> Outcome:
        """Apply one committed entry. The same entries give the same outcomes on every node."""
        try:
            command = decode(_decoder, data)
        except MALFORMED:
            return _MALFORMED
        if isinstance(command, (Run, Runs)):
            answer = self._apply_run(index, command) if isinstance(command, Run) else self._apply_runs(index, command)
            return Applied(answer) if isinstance(answer, bytes) else answer
        if type(command) is Close:
            self._tables.pop(command.session, None)
            return _CLOSED
        if len(self._tables) >= self._limit_sessions:
            del self._tables[next(iter(self._tables))]
        self._tables[index] = Table()
        return Opened(index)

    def apply_all[T](
        self, first_index: int, entries: Sequence[bytes], otherwise: Callable[[int, bytes], Outcome | T]
    ) -> list[bytes | Outcome | T]:
        """Apply consecutive entries. Applied results are returned as plain bytes.

        `otherwise(index, data)` handles entries that are not a Run or Runs.
        """
        outcomes: list[bytes | Outcome | T] = []
        for index, data in enumerate(entries, first_index):
            try:
                if data.startswith(_RUN_PREFIX):
                    outcomes.append(self._apply_run(index, _run_decoder.decode(data)))
                elif data.startswith(_RUNS_PREFIX):
                    outcomes.append(self._apply_runs(index, _runs_decoder.decode(data)))
                else:
                    outcome = otherwise(index, data)
                    outcomes.append(outcome.result if isinstance(outcome, Applied) else outcome)
            except MALFORMED:
                outcomes.append(_MALFORMED)
        return outcomes

    def dump(self) -> bytes:
        """The table as bytes, for a snapshot."""
        return _encoder.encode(list(self._tables.items()))

    def restore(self, data: bytes) -> None:
        """Replace the table with the result of `dump`."""
        self._tables = dict(_dump_decoder.decode(data))

    def _apply_run(self, index: int, command: Run) -> bytes | Outcome:
        """Apply a Run and return its result, or the reason it did not run."""
        table = self._touch(command.session, command.acknowledged)
        if table is None:
            return _EXPIRED
        return self._run_once(index, table, command.sequence, command.command)

    def _run_once(self, index: int, table: Table, sequence: int, command: bytes) -> bytes | Outcome:
        if sequence <= table.acknowledged:
            return _STALE
        answers = table.answers
        known = answers.get(sequence)
        if known is not None:
            return known
        if table.packs and (known := self._packed_answer(table, sequence)) is not None:
            return known
        if table.cached_count() >= self._limit_answers:
            return _UNACKNOWLEDGED
        answers[sequence] = result = self._run(index, command)
        return result

    def _apply_runs(self, index: int, command: Runs) -> bytes | Outcome:
        """Apply a Runs and return a packed result, per-command outcomes, or the reason it did not run."""
        packing, first, count = self._packing, command.sequence, command.count
        if packing is None:
            return _MALFORMED
        table = self._touch(command.session, command.acknowledged)
        if table is None:
            return _EXPIRED
        if (
            first > table.acknowledged
            and table.cached_count() + count <= self._limit_answers
            and not table.knows_any(first, count)
        ):  # the common case
            result = packing.run(index, command.commands, count)
            if result is None:
                return _MALFORMED
            if isinstance(result, bytes):
                table.packs[first] = (count, result)
                return result
            table.answers.update(zip(range(first, first + count), result, strict=True))
            return CommandOutcomes(list(result))
        commands = packing.commands(command.commands)
        if commands is None or len(commands) != count:
            return _MALFORMED
        return CommandOutcomes([self._run_once(index, table, at, each) for at, each in enumerate(commands, first)])

    def _touch(self, session: int, acknowledged: int) -> Table | None:
        """Return the session's table and mark it as most recently used."""
        table = self._tables.pop(session, None)
        if table is None:
            return None
        self._tables[session] = table
        if acknowledged > table.acknowledged:
            table.forget(acknowledged)
        return table

    def _packed_answer(self, table: Table, sequence: int) -> bytes | None:
        assert self._packing is not None, "packed results require packing"
        for first, (count, answer) in table.packs.items():
            if first <= sequence < first + count:
                return self._packing.answers(answer)[sequence - first]
        return None
