"""Assigns jobs to workers. Pure logic: no I/O and no clock.

    add -> waiting -> assigned -> freed
              ^          |
              +-- lost --+     its worker died: the job is now a suspect

A worker with many slots prefetches a few jobs (`ahead`), so no slot idles during the round trip to the pool. One with
few slots does not, because a job could wait there while another worker is free.

When a worker crashes, every job it was running becomes a suspect. A suspect runs alone, and fails after `MAX_ATTEMPTS`
crashes. The first `forgiven` crashes make no suspects, for pools whose workers are also killed externally. While
ordinary jobs wait, at most half of the workers (at least one) run suspects.

Invariants: a job is in exactly one of `waiting`, `suspects`, or one worker's `held` or `ahead`; a worker that runs a
suspect runs nothing else; a worker with prefetched jobs has no free slot.
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass, field

from meshnode.workers.protocol import MAX_ATTEMPTS

SLOTS_PER_PREFETCH = 4


@dataclass(slots=True)
class WorkerSlots:
    """The slots of one worker.

    held: running jobs. ahead: prefetched jobs, in order. open: accepts jobs. reserved: set aside for a suspect.
    """

    name: str
    slots: int
    held: set[int] = field(default_factory=set)
    ahead: OrderedDict[int, None] = field(default_factory=OrderedDict)
    open: bool = True
    reserved: bool = False

    @property
    def free(self) -> int:
        """The number of slots available to ordinary jobs."""
        return self.slots - len(self.held) if self.open and not self.reserved else 0

    @property
    def prefetch_capacity(self) -> int:
        """The number of additional jobs the worker can prefetch."""
        return self.slots // SLOTS_PER_PREFETCH - len(self.ahead) if self.open and not self.reserved else 0


class Assignment:
    """The jobs of a pool by number, and its workers by name."""

    def __init__(self, *, forgiven: int = 0) -> None:
        self._forgiven = forgiven
        self.workers: dict[str, WorkerSlots] = {}
        self.waiting: OrderedDict[int, None] = OrderedDict()
        self.suspects: OrderedDict[int, None] = OrderedDict()
        self._holders: dict[int, WorkerSlots] = {}
        self._losses: dict[int, int] = {}

    @property
    def slots(self) -> int:
        """The total slots of all open workers."""
        return sum(worker.slots for worker in self.workers.values() if worker.open)

    @property
    def queued(self) -> int:
        """The number of jobs waiting for a slot."""
        return len(self.waiting) + len(self.suspects) + sum(len(worker.ahead) for worker in self.workers.values())

    @property
    def running(self) -> int:
        """The number of jobs holding a slot."""
        return sum(len(worker.held) for worker in self.workers.values())

    def add(self, job: int) -> None:
        """Queue a new job."""
        self.waiting[job] = None

    def add_worker(self, name: str, slots: int) -> None:
        """Register a ready worker."""
        self.workers[name] = WorkerSlots(name, slots)

    def close(self, name: str) -> None:
        """Stop assigning new jobs to a worker."""
        worker = self.workers.get(name)
        if worker is not None:
            worker.open = False

    def requeue_prefetched(self, name: str) -> None:
        """Move a worker's prefetched jobs back to the front of the queue."""
        worker = self.workers.get(name)
        while worker is not None and worker.ahead:
            job, _ = worker.ahead.popitem()
            del self._holders[job]
            self.waiting[job] = None
            self.waiting.move_to_end(job, last=False)

    def remove_worker(self, name: str, innocent: frozenset[int] | None = None) -> list[int]:
        """Remove a worker, requeue its jobs, and return those that have no attempts left.

        Its running jobs become suspects unless they are in `innocent`.
        """
        self.requeue_prefetched(name)
        worker = self.workers.pop(name, None)
        if worker is None:
            return []
        given_up = []
        for job in sorted(worker.held, reverse=True):
            del self._holders[job]
            if innocent is not None and job in innocent:
                queue = self._queue_of(job)
            else:
                self._losses[job] = self._losses.get(job, 0) + 1
                if self._losses[job] >= MAX_ATTEMPTS:
                    given_up.append(job)
                    del self._losses[job]
                    continue
                queue = self._queue_of(job)
            queue[job] = None
            queue.move_to_end(job, last=False)  # to the front, since it has already waited
        return given_up

    def _queue_of(self, job: int) -> OrderedDict[int, None]:
        return self.suspects if self._losses.get(job, 0) > self._forgiven else self.waiting

    def free(self, job: int) -> int | None:
        """Remove a finished job and return the prefetched job that takes its slot."""
        self.waiting.pop(job, None)
        self.suspects.pop(job, None)
        suspected = self._losses.pop(job, 0) > self._forgiven
        worker = self._holders.pop(job, None)
        if worker is not None:
            worker.ahead.pop(job, None)
            worker.held.discard(job)
            if suspected:
                worker.reserved = False
            if worker.ahead and len(worker.held) < worker.slots:
                begun, _ = worker.ahead.popitem(last=False)
                worker.held.add(begun)
                return begun
        return None

    def holder(self, job: int) -> str | None:
        """The worker that holds this job."""
        worker = self._holders.get(job)
        return worker.name if worker is not None else None

    def held_by(self, name: str) -> frozenset[int]:
        """Return the jobs running on a worker."""
        worker = self.workers.get(name)
        return frozenset(worker.held) if worker is not None else frozenset()

    def losses(self, job: int) -> int:
        """Return how many workers crashed while running this job."""
        return self._losses.get(job, 0)

    def runs(self, job: int) -> bool:
        """Whether the job is known to hold a slot."""
        worker = self._holders.get(job)
        return worker is not None and job in worker.held

    def assign(self) -> list[tuple[str, int]]:
        """Assign queued jobs to workers with free slots. Returns (worker, job) pairs in sending order."""
        assigned: list[tuple[str, int]] = []
        if self.suspects:
            self._assign_suspects(assigned)
        else:
            for worker in self.workers.values():
                # The suspect it made room for was cancelled.
                worker.reserved = worker.reserved and not worker.held.isdisjoint(self._losses)
        while self.waiting:
            best = max(self.workers.values(), key=lambda worker: worker.free, default=None)
            if best is None or best.free <= 0:
                break
            job, _ = self.waiting.popitem(last=False)
            self._give(best, job, assigned)
        while self.waiting:
            best = max(self.workers.values(), key=lambda worker: worker.prefetch_capacity, default=None)
            if best is None or best.prefetch_capacity <= 0:
                break
            job, _ = self.waiting.popitem(last=False)
            best.ahead[job] = None
            self._holders[job] = best
            assigned.append((best.name, job))
        return assigned

    def _assign_suspects(self, assigned: list[tuple[str, int]]) -> None:
        usable = [worker for worker in self.workers.values() if worker.open]
        alone = sum(worker.reserved for worker in usable)
        most = max(1, len(usable) // 2) if self.waiting else len(usable)
        usable.sort(key=lambda worker: (not worker.reserved, len(worker.held)))
        for worker in usable:
            if not self.suspects:
                break
            if not worker.reserved:
                if alone >= most:
                    break
                worker.reserved = True
                alone += 1
            if not worker.held:
                job, _ = self.suspects.popitem(last=False)
                self._give(worker, job, assigned)

    def _give(self, worker: WorkerSlots, job: int, assigned: list[tuple[str, int]]) -> None:
        worker.held.add(job)
        self._holders[job] = worker
        assigned.append((worker.name, job))
