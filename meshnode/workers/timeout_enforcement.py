"""Enforces timeouts on workers that are too blocked to do so themselves.

A coroutine may block the loop, or C code may hold the GIL (a backtracking regex). The worker is first signaled, which
ends only the blocking coroutine. If that fails, it is killed and its other jobs are retried. The culprit is the job
whose thread uses CPU; if there is none, the overdue jobs are retried in isolation.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial

from meshnode.errors import MeshError, MeshTimeout
from meshnode.programs.tasks.model_requests import TaskRequests, task_requests
from meshnode.programs.tasks.timeouts import UNDECLARED, ProgramTimeouts, build_s, run_timeout_error
from meshnode.workers.assignment import Assignment
from meshnode.workers.pool_records import Job
from meshnode.workers.process_stats import read_jobs
from meshnode.workers.protocol import Extend, RunTool
from meshnode.workers.supervised_worker import SupervisedWorker
from meshnode.workers.supervisor import WorkerSupervisor

MIN_TICKS = 3
KILL_AFTER_S = 2.0  # how long an interrupted worker may stay silent


class TimeoutEnforcer:
    """Detects and ends the overdue jobs of one pool."""

    def __init__(
        self,
        jobs: Mapping[int, Job],
        assignment: Assignment,
        supervisor: WorkerSupervisor,
        time_limits: Mapping[str, ProgramTimeouts],
    ) -> None:
        self._jobs = jobs
        self._assignment = assignment
        self._supervisor = supervisor
        self._time_limits = time_limits
        self._ticks: dict[SupervisedWorker, dict[int, int]] = {}  # CPU ticks per job at the first check

    @contextmanager
    def tracking(self, job: Job) -> Iterator[None]:
        """Track a task's model requests during this block, and extend its timeout by their waits."""
        job.requests = task_requests.local[job.mark] = TaskRequests(partial(self._extend, job))
        try:
            yield
        finally:
            del task_requests.local[job.mark]
            job.requests = None  # it refers to the job

    def _extend(self, job: Job, seconds: float) -> None:
        holder = self._supervisor.members.get(self._assignment.holder(job.number) or "")
        if holder is not None and job.sent_at:
            job.sent_at += seconds
            holder.worker.send(Extend(job.number, seconds))

    def check(self, now: float, *, grace_s: float) -> int:
        """Interrupt or kill blocked workers; return the number of jobs failed. grace_s: the delay before that."""
        late: dict[SupervisedWorker, set[int]] = {}
        for job in self._jobs.values():
            # Include cancelled jobs: they still block their worker.
            if not job.sent_at or now < job.sent_at + job.timeout_s + grace_s:
                continue
            member = self._supervisor.members.get(job.worker or self._assignment.holder(job.number) or "")
            if member is None or member.kill_reason:
                continue
            due = job.sent_at + self._time_of(job, member)
            if now >= due + grace_s and member.last_contact_at <= due:
                late.setdefault(member, set()).add(job.number)
        self._ticks = {member: ticks for member, ticks in self._ticks.items() if member in late}
        ended = 0
        for member, jobs in late.items():
            if member.disturbed_at is None:
                member.disturbed_at = now
            culprit = self._computing(member)
            if culprit in jobs or now >= member.disturbed_at + KILL_AFTER_S:
                ended += self._end(member, jobs, culprit)
            else:
                member.worker.interrupt()
        return ended

    def _computing(self, member: SupervisedWorker) -> int | None:
        """Return the job that dominated CPU use since its worker became overdue, if any."""
        pid = member.worker.pid
        ticks = read_jobs(pid) if pid is not None else {}
        before = self._ticks.setdefault(member, ticks)  # on a busy host, one interval may hold too few ticks
        grown = sorted((count - before.get(job, count), job) for job, count in ticks.items())
        most, job = grown[-1] if grown else (0, 0)
        return job if most >= MIN_TICKS and most >= 3 * (grown[-2][0] if len(grown) > 1 else 0) else None

    def _end(self, member: SupervisedWorker, late: set[int], culprit: int | None) -> int:
        seat = self._assignment.workers.get(member.name)
        held = {job.number for job in self._jobs.values() if job.worker == member.name}
        held |= seat.held if seat is not None else set()
        ended = 0
        if len(held) == 1 or culprit in late:
            late = {culprit} if culprit in late else held
            ended = sum(job.end(self._error(job)) for job in map(self._jobs.__getitem__, late))
        self._supervisor.kill(member, "was blocked past its task's timeout", frozenset(held - late))
        return ended

    def _time_of(self, job: Job, member: SupervisedWorker) -> float:
        """Return a job's timeout, or its build timeout if this worker has not built the program."""
        if isinstance(job.message, RunTool):
            return job.timeout_s
        task = job.message.task
        if (task.program, task.state) in member.built:
            return job.timeout_s
        return build_s(task.timeout_s, self._time_limits.get(task.program, UNDECLARED))

    def _error(self, job: Job) -> MeshError:
        if isinstance(job.message, RunTool):
            return MeshTimeout(f"{job.name} ran longer than {job.timeout_s:g} s, its timeout")
        task = job.message.task
        return run_timeout_error(task.program, task.timeout_s, self._time_limits.get(task.program, UNDECLARED))
