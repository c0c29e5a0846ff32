"""Runs a `Race` on the mesh, and keeps the worker slots busy meanwhile.

A decision waits for the slowest example of a batch. Slots that would idle until then run examples ahead, mostly for the
entrants that lead. The race sees those results only once it requests them, so timing changes its cost, not its outcome.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncGenerator, Callable, Hashable, Iterator, Mapping, Sequence
from itertools import count, takewhile
from statistics import fmean
from typing import NamedTuple

from meshnode.errors import AppError, BudgetUsedUp
from meshnode.evaluation.batched import BatchedEvaluation
from meshnode.evaluation.racing import MIN_BATCH, Race
from meshnode.evaluation.scheduler.eligible_nodes import can_run
from meshnode.mesh import Mesh

MIN_LANES, MAX_LANES = 4, 32
ROWS_PER_SLOT = 2.5  # rows in flight or queued, so that a slot never waits for a batch to start
AHEAD_PER_SLOT = 2.5  # rows that the race has not requested, so that one stuck example cannot run up the bill
BATCHES_AHEAD = 16  # a large mesh is filled with this many batches


def slots_for(mesh: Mesh, program: str, tags: Mapping[str, str]) -> int:
    """Return the number of worker slots that can run a program."""
    return sum(member.slots for member in mesh.members() if can_run(member, program, tags))


class _Batch[K: Hashable](NamedTuple):
    key: K
    rows: int
    lane: int


class RaceRunner[K: Hashable]:
    """Single-use. Entrants start in their given order.

    order: the indexes of the examples, by position in the race. slots: returns the mesh's worker slots.
    parallel: the number of entrants to run concurrently; by default, enough for all slots.
    runs_ahead: whether idle slots may run examples that the race has not requested.
    can_afford: whether so many rows may start beside so many in flight. If none may, the race is cut short.
    marks_failures: False lets a failed example count as a real score of 0.

    unbuilt: the error of each entrant whose program could not be built. It has been withdrawn.
    """

    def __init__(
        self,
        race: Race[K],
        entrants: Mapping[K, BatchedEvaluation],
        order: Sequence[int],
        slots: Callable[[], int],
        *,
        parallel: int | None = None,
        runs_ahead: bool = True,
        can_afford: Callable[[int, int], bool] = lambda *_: True,
        marks_failures: bool = True,
    ) -> None:
        self.unbuilt: dict[K, AppError] = {}
        self._race, self._entrants, self._order = race, entrants, order
        self._slots, self._parallel, self._runs_ahead, self._can_afford = slots, parallel, runs_ahead, can_afford
        self._failed = math.nan if marks_failures else 0.0
        self._added = dict.fromkeys(entrants, 0)  # positions that the race has received
        self._started = dict.fromkeys(entrants, 0)
        self._stored = {key: len(one.rows) for key, one in entrants.items()}
        self._lanes: dict[K, int] = {}  # each entrant's latest one, whose model server has cached its prompt
        self._batches: dict[asyncio.Task[None], _Batch[K]] = {}
        self._changed = asyncio.Event()
        self._budget_error: BudgetUsedUp | None = None

    async def steps(self) -> AsyncGenerator[None]:
        """Run the race, yielding whenever results have arrived. Use it with `aclosing`.

        Raises BudgetUsedUp once the rows in flight are stored, or any other error of an evaluation.
        """
        for entrant in self._entrants.values():
            entrant.on_change.append(self._changed.set)
        try:
            has_news = True
            while True:
                self._changed.clear()
                has_news |= self._collect()
                wanted = self._race.wanted()
                if wanted and self._budget_error is None:
                    self._start_batches(wanted)
                if has_news:
                    yield
                if not wanted:
                    return
                if not self._batches:
                    if self._budget_error is not None:
                        raise self._budget_error
                    return
                has_news = False
                await self._changed.wait()
        finally:
            for entrant in self._entrants.values():
                entrant.on_change.remove(self._changed.set)
            for task in self._batches:
                task.cancel()
            await asyncio.gather(*self._batches, return_exceptions=True)

    def _collect(self) -> bool:
        """Pass new results to the race, and return whether a batch has ended."""
        ended = [task for task in self._batches if task.done()]
        for task in ended:
            key = self._batches.pop(task).key
            try:
                task.result()
            except BudgetUsedUp as error:
                self._budget_error = error
            except AppError as error:
                if key in self._race.remaining:
                    self.unbuilt[key] = error
                    self._race.withdraw(key)
        for key, entrant in self._entrants.items():
            following = (self._order[at] for at in range(self._added[key], len(self._order)))
            if indexes := list(takewhile(entrant.rows.__contains__, following)):
                scores = [self._failed if (row := entrant.rows[one]).error else row.score for one in indexes]
                self._race.add(key, scores, list(map(entrant.program_cost, indexes)))
                self._added[key] += len(indexes)
                self._started[key] = max(self._started[key], self._added[key])
        return bool(ended)

    def _start_batches(self, wanted: Mapping[K, range]) -> None:
        slots = self._slots()
        for key in self._entrants:
            if key in wanted and self._started[key] < wanted[key].stop:
                lanes = len({batch.lane for batch in self._batches.values()})
                is_full = lanes >= MIN_LANES and self._unfinished() >= ROWS_PER_SLOT * slots
                if (is_full and self._parallel is None) or not self._start(key, wanted[key].stop):
                    return
        if self._runs_ahead:
            size = max(MIN_BATCH, math.ceil(slots / BATCHES_AHEAD))
            while self._unfinished() < slots and (ahead := self._next_ahead(slots)) is not None:
                if not self._start(ahead, min(self._race.size, self._started[ahead] + size)):
                    return

    def _next_ahead(self, slots: int) -> K | None:
        """Return the entrant to run ahead. The one of rank r gets 1/r as many rows as the leader."""
        seen = {key: self._race.entrant(key).scores for key in self._race.active}
        ahead = {key: max(0, self._started[key] - max(self._race.requested(key), self._stored[key])) for key in seen}
        if sum(ahead.values()) >= AHEAD_PER_SLOT * slots:
            return None
        ranked = sorted(seen, key=lambda key: -fmean(seen[key] or [0.0]))
        turns = {key: rank * (ahead[key] + MIN_BATCH) for rank, key in enumerate(ranked, 1)}
        return min((key for key in turns if self._started[key] < self._race.size), key=turns.__getitem__, default=None)

    def _unfinished(self) -> int:
        done = sum(progress.done for one in self._entrants.values() for progress in one.running.values())
        return sum(batch.rows for batch in self._batches.values()) - done

    def _start(self, key: K, end: int) -> bool:
        """Start an entrant's examples up to a position. Return False if there is no lane or no money."""
        indexes = self._order[self._started[key] : end]
        lane = next(self._free_lanes(key))
        is_affordable = self._can_afford(len(indexes), sum(batch.rows for batch in self._batches.values()))
        if lane >= (self._parallel or MAX_LANES) or not is_affordable:
            return False
        task = asyncio.create_task(self._entrants[key].run(indexes, lane))
        task.add_done_callback(lambda _: self._changed.set())
        self._batches[task] = _Batch(key, len(indexes), lane)
        self._started[key], self._lanes[key] = end, lane
        return True

    def _free_lanes(self, key: K) -> Iterator[int]:
        taken = {batch.lane for batch in self._batches.values() if batch.key != key}
        if key in self._lanes and self._lanes[key] not in taken:
            yield self._lanes[key]
        yield from (lane for lane in count() if lane not in taken)
