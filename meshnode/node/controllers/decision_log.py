"""A node's most recent controller decisions, with reasons and outcomes.

Each update is appended to `decisions.jsonl` before the parameter changes, and the last line for a number wins. A torn
write loses only that line. Without a data directory the log is in memory.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Literal, TypeAlias

import msgspec

from meshnode.core.config.controllers import Kind
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.host import failed_writes
from meshnode.core.host.atomic_files import write_atomic
from meshnode.core.host.private_files import private_opener
from meshnode.core.logs import get_logger
from meshnode.node.controllers.proposals import Value

FILE = "decisions.jsonl"
MAX_DECISIONS = 500
MAX_LINES = 4 * MAX_DECISIONS  # compaction threshold

#: advised: not applied. measured: applied and being measured. kept: confirmed. undone: reverted. past: expired advice.
State: TypeAlias = Literal["advised", "measured", "kept", "undone", "past"]

log = get_logger("meshnode.controllers")


class Decision(msgspec.Struct, kw_only=True):
    """An applied or advised change. `at` and `until` are Unix times.

    number: increases per node. measured: the statistic after the change, if known. outcome: the reason for its state.
    until: the end of the cooldown after an undo.
    """

    number: int
    at: float
    kind: Kind
    knob: str
    before: Value
    after: Value
    reason: str
    figure: str
    was: float
    expected: float
    state: State
    measured: float | None = None
    outcome: str = ""
    until: float = 0.0

    def is_repeated_by(self, value: Value) -> bool:
        """Whether setting this value would repeat the change."""
        if isinstance(self.before, str) or isinstance(self.after, str) or isinstance(value, str):
            return value == self.after
        return value > self.before if self.after > self.before else value < self.before


_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder(Decision).decode


class DecisionLog:
    """The decision log, stored in `folder`, or in memory if that is None or unwritable.

    The optional callback receives each new or updated decision.
    """

    def __init__(self, folder: Path | None, on_change: Callable[[Decision], None] | None = None) -> None:
        self._on_change = on_change
        self._path = None if folder is None else folder / FILE
        self._decisions: dict[int, Decision] = {}
        self._failed_writes = failed_writes.current()
        self._lines = 0
        self._unwritten = False
        self.counts: Counter[tuple[Kind, State]] = Counter()  # since this process began
        if self._path is not None:
            self._read(self._path)
        self._next = max(self._decisions, default=0) + 1

    def __iter__(self) -> Iterator[Decision]:
        """Iterate from newest to oldest."""
        return reversed(list(self._decisions.values()))

    def get(self, number: int) -> Decision | None:
        """Return a decision, or None if it is unknown or was pruned."""
        return self._decisions.get(number)

    def new_number(self) -> int:
        """Allocate the next decision number."""
        self._next += 1
        return self._next - 1

    def write(self, decision: Decision) -> None:
        """Store a new or updated decision."""
        if self._on_change is not None:
            self._on_change(decision)
        self.counts[decision.kind, decision.state] += 1
        self._decisions[decision.number] = decision
        while len(self._decisions) > MAX_DECISIONS:
            del self._decisions[next(iter(self._decisions))]
        self._save(decision)

    def _save(self, decision: Decision | None = None) -> None:
        """Append a decision to the file; without one, rewrite the file."""
        if self._path is None:
            return
        try:
            if decision is None or self._lines >= MAX_LINES or self._unwritten:
                self._rewrite(self._path)
            else:
                with open(self._path, "ab", opener=private_opener) as file:
                    file.write(_encode(decision) + b"\n")
                self._lines += 1
            self._unwritten = False
            self._failed_writes.clear(self)
        except OSError as error:
            self._failed_writes.report(self, "controller decisions", error, self._save)
            self._unwritten = True

    def _read(self, path: Path) -> None:
        try:
            lines = path.read_bytes().splitlines()
        except FileNotFoundError:
            return
        except OSError as error:
            log.warning("cannot read earlier decisions", file=str(path), error=error.strerror)
            return
        for line in lines:
            try:
                decision = _decode(line)
            except UNDECODABLE:
                self._unwritten = True  # truncated or from another release: rewrite before appending
                continue
            self._decisions[decision.number] = decision
        self._lines = len(lines)
        for number in sorted(self._decisions)[:-MAX_DECISIONS]:
            del self._decisions[number]
        self._decisions = dict(sorted(self._decisions.items()))

    def _rewrite(self, path: Path) -> None:
        write_atomic(path, b"".join(_encode(one) + b"\n" for one in self._decisions.values()), durable=False)
        self._lines = len(self._decisions)
