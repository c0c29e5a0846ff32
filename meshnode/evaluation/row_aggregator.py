"""Counts rows as they finish and emits them in input order."""

from __future__ import annotations

import math
from collections import Counter, defaultdict, deque
from collections.abc import AsyncIterable, Callable

import msgspec
from msgspec.structs import replace

from channels.text import readable
from meshnode.core.serialization import pack, unpack
from meshnode.core.spill_buffer import SpillBuffer
from meshnode.evaluation.conditions import UNRECORDED
from meshnode.evaluation.failure_causes import FailureCauses
from meshnode.evaluation.failures import is_infrastructure_failure
from meshnode.evaluation.results import EvaluationResult, Mode, Progress, Row, percent
from meshnode.evaluation.row_statistics import RowStatistics

RATE_OVER_S = 10.0
RELEASE_ROWS = 512  # per call: a slow row may have held back millions, which would block the event loop

_decode = msgspec.msgpack.Decoder(tuple[Row, bytes]).decode


class RowAggregator:
    """A reorder buffer for rows. `unreleased` holds those that have not been passed to `on_row` yet.

    Scores are summed in input order, so that rounding does not depend on completion order.
    """

    def __init__(self, *, keep: bool, on_row: Callable[[Row], None] | None, now: float) -> None:
        self._keep = keep
        self._on_row = on_row
        self._rows: list[Row] = []
        self._sum = 0.0  # of the released rows
        self._unordered_sum = 0.0  # of all rows, in completion order
        self._nodes: Counter[str] = Counter()
        self._versions: defaultdict[str, set[str]] = defaultdict(set)
        self._started = now
        self._marks: deque[tuple[float, int]] = deque([(now, 0)])  # (time, rows evaluated), for the rate
        self._causes = FailureCauses()
        self.statistics = RowStatistics()
        self.unreleased = SpillBuffer(_encode_row, _decode_row)
        if keep:  # all rows stay in memory anyway
            self.unreleased.max_in_memory = math.inf
        self.done = 0
        self.failed = 0
        self.infrastructure_failed = 0
        self.resumed = 0
        self._standing = self._standing_failed = 0
        self._standing_sum = 0.0

    def accept(self, row: Row, digest: bytes = b"") -> None:
        """Accept a row with its example's digest. Rows may arrive in any order, but each index only once."""
        unreleased = self.unreleased
        twice = row.index < unreleased.next_index or row.index in unreleased.in_memory
        assert not twice, f"example {row.index} was counted twice"
        self._count(row)
        unreleased.put(row.index, (row, digest))
        if row.index == unreleased.next_index:
            self.release()

    def release(self) -> None:
        """Emit some of the rows that are next in order. Call it again while `unreleased.has_next`."""
        for _ in range(RELEASE_ROWS):
            if not self.unreleased.has_next:
                return
            self._emit(*self.unreleased.take())

    def count_standing(self, row: Row, sign: int) -> None:
        """Add (1) or remove (-1) a stored row that counts in the progress until it is accepted or replaced."""
        self._standing += sign
        self._standing_sum += sign * row.score
        if row.error is not None:
            self._standing_failed += sign

    async def recounted(self, stored: AsyncIterable[tuple[Row, bytes]]) -> RowAggregator:
        """Return an aggregator of these rows instead of the accepted ones. They are in order, but may have gaps."""
        whole = RowAggregator(keep=self._keep, on_row=None, now=self._started)
        async for row, digest in stored:
            if row.error is not None and row.error.is_provisional:
                continue
            whole.statistics.conditions.add((UNRECORDED,) if row.facts is None else row.facts)
            whole._count(row)
            whole._emit(row, digest)
        whole._versions, whole._marks = self._versions, self._marks
        whole.resumed = whole.done - (self.done - self.resumed)
        return whole

    def ran(self, version: str, node: str) -> None:
        """Record the app version that a node ran. An empty version means unknown."""
        if version:
            self._versions[version].add(node)

    def progress(self, now: float, total: int | None, retries: int, *, run: str | None = None) -> Progress:
        """Return a progress snapshot. The rate covers the last few seconds and excludes resumed rows."""
        worked = self.done - self.resumed
        while len(self._marks) > 1 and self._marks[0][0] < now - RATE_OVER_S:
            self._marks.popleft()
        since, before = self._marks[0]
        if now - self._marks[-1][0] >= 0.1:
            self._marks.append((now, worked))
        rate = (worked - before) / (now - since) if now > since else 0.0
        left = (total - self.done) / rate if total is not None and rate > 0 else None
        return Progress(
            done=self.done,
            failed=self.failed + self._standing_failed,
            infrastructure_failed=self.infrastructure_failed,
            failures=self._causes.counts(),
            total=total,
            score=percent(self._total_score() + self._standing_sum, self.done + self._standing),
            rate=rate,
            seconds=now - self._started,
            seconds_left=0.0 if total == self.done else left,
            nodes=dict(self._nodes),
            retries=retries,
            run=run,
        )

    def result(
        self,
        now: float,
        mode: Mode,
        *,
        retries: int,
        hedges: int,
        complete: bool,
        unable: dict[str, str] | None = None,
        run: str | None = None,
    ) -> EvaluationResult:
        """Return the result so far, including rows after a gap. unable: the reason per node name."""
        held = self.unreleased.in_memory
        early = [held[index][0] for index in sorted(held)] if self._keep else []
        return EvaluationResult(
            score=percent(self._total_score(), self.done),
            examples=self.done,
            failed=self.failed,
            infrastructure_failed=self.infrastructure_failed,
            failures=self._causes.counts(),
            results=self._rows + early,
            nodes={name: self._nodes[name] for name in sorted(self._nodes)},
            retries=retries,
            seconds=now - self._started,
            mode=mode,
            hedges=hedges,
            resumed=self.resumed,
            complete=complete,
            run=run,
            versions={version: sorted(self._versions[version]) for version in sorted(self._versions)},
            unable=unable or {},
            **self.statistics.fields(),
        )

    def _count(self, row: Row) -> None:
        self.done += 1
        self._unordered_sum += row.score
        if row.error is not None:
            self.failed += 1
            if is_infrastructure_failure(row.error):
                self.infrastructure_failed += 1
            self._causes.add(f"{row.error.type}: {row.error.message}")
        self._nodes[row.node] += 1

    def _emit(self, row: Row, digest: bytes) -> None:
        self.statistics.add(row, digest)
        self._sum += row.score
        if self._keep:
            self._rows.append(row)
        if self._on_row is not None:
            self._on_row(row)

    def _total_score(self) -> float:
        return self._unordered_sum if self.unreleased else self._sum


def _encode_row(item: tuple[Row, bytes]) -> bytes:
    row, digest = item
    return msgspec.msgpack.encode(
        (replace(row, prediction=pack(row.prediction), feedback=readable(row.feedback)), digest)
    )


def _decode_row(data: bytes) -> tuple[Row, bytes]:
    row, digest = _decode(data)
    return replace(row, prediction=unpack(row.prediction), uses=row.uses or ()), digest
