"""Counts rows as they finish and emits them in input order."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable

from meshnode.evaluation.failure_causes import FailureCauses
from meshnode.evaluation.failures import is_infrastructure_failure
from meshnode.evaluation.results import EvaluationResult, Mode, Progress, Row, percent
from meshnode.evaluation.row_statistics import RowStatistics

RATE_OVER_S = 10.0


class RowAggregator:
    """A reorder buffer for rows. All rows before `next_index` have been passed to `on_row`.

    Scores are summed in input order, so that rounding does not depend on completion order.
    """

    def __init__(self, *, keep: bool, on_row: Callable[[Row], None] | None, now: float) -> None:
        self._keep = keep
        self._on_row = on_row
        self._rows: list[Row] = []
        self._early: dict[int, tuple[Row, bytes]] = {}  # out-of-order rows, bounded by the coordinator's window
        self._sum = 0.0
        self._nodes: Counter[str] = Counter()
        self._versions: dict[str, set[str]] = {}
        self._started = now
        self._marks: deque[tuple[float, int]] = deque([(now, 0)])  # (time, rows evaluated), for the rate
        self._causes = FailureCauses()
        self.statistics = RowStatistics()
        self.next_index = 0
        self.done = 0
        self.failed = 0
        self.infrastructure_failed = 0
        self.resumed = 0

    def accept(self, row: Row, digest: bytes = b"") -> None:
        """Accept a row with its example's digest. Rows may arrive in any order, but each index only once."""
        twice = row.index < self.next_index or row.index in self._early
        assert not twice, f"example {row.index} was counted twice"
        self.done += 1
        self.failed += row.error is not None
        self.infrastructure_failed += is_infrastructure_failure(row.error)
        if row.error is not None:
            self._causes.add(f"{row.error.type}: {row.error.message}")
        self._nodes[row.node] += 1
        self._early[row.index] = row, digest
        while self.next_index in self._early:
            ready, digest = self._early.pop(self.next_index)
            self.statistics.add(ready, digest)
            self.next_index += 1
            self._sum += ready.score
            if self._keep:
                self._rows.append(ready)
            if self._on_row is not None:
                self._on_row(ready)

    def ran(self, version: str, node: str) -> None:
        """Record the app version that a node ran. An empty version means unknown."""
        if version:
            self._versions.setdefault(version, set()).add(node)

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
            failed=self.failed,
            infrastructure_failed=self.infrastructure_failed,
            failures=self._causes.counts(),
            total=total,
            score=percent(self._total_score(), self.done),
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
        early = [self._early[index][0] for index in sorted(self._early)] if self._keep else []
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

    def _total_score(self) -> float:
        return self._sum + sum(self._early[index][0].score for index in sorted(self._early))
