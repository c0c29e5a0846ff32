"""A node's worker pool: runs tasks and survives worker failures.

`Assignment` schedules and `WorkerSupervisor` keeps workers alive. This runs on the node's loop and calls no user code.
"""

from __future__ import annotations

import asyncio
from collections import ChainMap
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from typing import Any, cast
from uuid import uuid4

from msgspec.structs import replace

from meshnode.core.serialization import pack, unpack
from meshnode.core.task_context import call_owner, next_tool_depth
from meshnode.errors import (
    AppError,
    Closed,
    InvalidInput,
    MeshError,
    NoWorker,
    Overloaded,
    WorkerCrashed,
    from_fault,
)
from meshnode.programs.app import App
from meshnode.programs.roles import Group
from meshnode.programs.tasks.abandoned import abandoned_runs
from meshnode.programs.tasks.costs import task_costs
from meshnode.programs.tasks.result import TaskReply
from meshnode.programs.tasks.run_context import split_payer
from meshnode.programs.tasks.timeouts import UNDECLARED, ProgramTimeouts, run_s
from meshnode.recovery import Reason
from meshnode.usage import Tally
from meshnode.workers.assignment import Assignment
from meshnode.workers.build_failures import BuildFailures
from meshnode.workers.health_timer import HealthTimer
from meshnode.workers.hosts import Host, ThreadHost
from meshnode.workers.pool_records import Job, Limits, digest_of, may_queue
from meshnode.workers.process_host import host_for
from meshnode.workers.protocol import (
    MAX_ATTEMPTS,
    Built,
    Cancel,
    Declined,
    Done,
    Failed,
    FromWorker,
    Ready,
    Run,
    RunTool,
    Stuck,
    Task,
    TimedOut,
    ToolCall,
    Variables,
    WorkerModelUsage,
)
from meshnode.workers.supervised_worker import SupervisedWorker
from meshnode.workers.supervisor import WorkerSupervisor
from meshnode.workers.timeout_enforcement import TimeoutEnforcer
from meshnode.workers.tool_calls import OnToolCall, ToolCalls, tool_error
from meshnode.workers.user_slots import UserSlots

OVERDUE_S = 2.0  # grace period before interrupting an unresponsive worker
MAX_TOOL_CALLS = 256
MAX_CRASHING_JOBS = 1024
MAX_TIMEOUT_S = 7 * 86400.0
_STATE_REJECTED = (Reason.BAD_STATE, Reason.TAKES_NO_STATE)
_COUNTED = "done raised timed_out declined cancelled refused crashes retried tasks_given_up reloads"


class WorkerPool:
    """A pool of `workers` workers with `threads` slots each. `async with` starts and closes it.

    Workers are processes if the app is importable and `workers` > 0, otherwise threads; `host` overrides this.
    `on_tool_call` routes tool calls (default: this app's tools). `on_crash_loop(why)` fires when a worker keeps
    crashing, and `on_change()` when `slots` or `taken` change. `on_ended(why)` fires on a worker's exit and disables
    automatic restarts. `environment` adds variables for worker processes.
    """

    def __init__(
        self,
        app: App,
        *,
        workers: int = 1,
        threads: int = 8,
        limits: Limits | None = None,
        on_tool_call: OnToolCall | None = None,
        on_crash_loop: Callable[[str], None] | None = None,
        on_change: Callable[[], None] | None = None,
        on_ended: Callable[[str], None] | None = None,
        host: Host | None = None,
        environment: Mapping[str, str] | None = None,
    ) -> None:
        limits = limits or Limits()
        self._host = host or host_for(app, workers, environment)
        workers = max(1, workers)
        self._threads = threads
        self._queue = limits.queue
        self._crash_loop_seam = on_crash_loop
        self._on_change = on_change or (lambda: None)
        self._supervisor = WorkerSupervisor(self._host, workers, threads, limits, self, on_ended)
        self._user_slots = UserSlots(lambda: self.slots)
        self._assignment = Assignment(forgiven=limits.forgiven)
        self._jobs: dict[int, Job] = {}
        self._calls = ToolCalls(on_tool_call or self._own_tool)
        self._programs = frozenset(app.offered)
        self._tools = frozenset(app.tools)
        self.ecosystems: Mapping[str, Group] = app.ecosystems  # as the workers have loaded them
        self._loaded_limits: dict[str, ProgramTimeouts] = {}
        self.time_limits: Mapping[str, ProgramTimeouts] = ChainMap(self._loaded_limits, cast("Any", app.time_limits))
        self._overdue = TimeoutEnforcer(self._jobs, self._assignment, self._supervisor, self.time_limits)
        self._variables: Variables | None = None
        self.unbuilt = BuildFailures()
        self._crashing_jobs: dict[bytes, str] = {}  # errors of tasks that kept crashing workers, newest last
        self._numbers = 0
        self._mark = f"{uuid4().hex[:12]}-"
        self._state = "not started"
        self._idle = asyncio.Event()
        self._health_timer: HealthTimer | None = None
        self._run_s = 0.0
        self._counts = dict.fromkeys(_COUNTED.split(), 0)
        self.models = Tally()  # model usage of programs

    # Lifecycle.

    async def start(self) -> None:
        """Start the workers and wait until all are ready; raises AppError if the app does not load in one."""
        if self._state != "not started":
            raise MeshError("this pool was already started; create a new one")
        self._loop = asyncio.get_running_loop()
        self._state = "starting"
        self._host.open(self._received, self._supervisor.exited)
        try:
            await self._supervisor.start()
        except BaseException:
            await self.close()
            raise
        self._state = "serving"
        self._health_timer = HealthTimer(self._check_health, lambda: not self._jobs and self._supervisor.is_settled)

    async def reload(self) -> None:
        """Reload the app in new workers, which take over once all are ready. The old ones drain.

        Raises AppError, and changes nothing, if the app does not load.
        """
        if self._state != "serving":
            raise Closed(f"the worker pool is {self._state}")
        await self._supervisor.renew()
        self.unbuilt.clear()
        self._counts["reloads"] += 1
        self._assign()

    async def resize(self, workers: int) -> None:
        """Set the number of workers. Surplus workers finish their tasks first."""
        if self._state != "serving":
            raise Closed(f"the worker pool is {self._state}")
        await self._supervisor.resize(max(1, workers))
        self._on_change()

    def end_workers(self, why: str) -> None:
        """Kill all workers. Their tasks are retried without becoming suspects."""
        for member in list(self._supervisor.members.values()):
            self._supervisor.kill(member, why, self._assignment.held_by(member.name))

    async def drain(self, timeout_s: float) -> bool:
        """Reject new tasks and return whether the remaining ones finish within `timeout_s`."""
        if self._state == "serving":
            self._state = "draining"
        try:
            async with asyncio.timeout(timeout_s):
                while self._jobs:
                    self._idle.clear()
                    await self._idle.wait()
        except TimeoutError:
            return False
        return True

    async def close(self) -> None:
        """Stop all workers and fail pending jobs with Closed. Idempotent."""
        started = self._state not in ("closed", "not started")
        self._state = "closed"
        if not started:
            return
        if self._health_timer is not None:
            self._health_timer.close()
        self._calls.close()
        for job in self._jobs.values():
            job.end(Closed("the worker pool is closed"))
        self._jobs.clear()
        self._idle.set()
        await self._supervisor.close()

    async def __aenter__(self) -> WorkerPool:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    # Work.

    async def run(self, task: Task, *, is_batch: bool = False) -> TaskReply:
        """Run a task in a worker. An exception raised by the program is returned in the result.

        is_batch: see `RunTask`.

        Raises Overloaded, MeshTimeout (after `task.timeout_s`), WorkerCrashed, UnknownMethod, AppError (the builder
        failed), InvalidInput, Closed. Cancellation cancels an async program, and interrupts a synchronous one soon
        after.
        """
        async with self._user_slots.holding(task.user) if task.user and not is_batch else nullcontext():
            return await self._run(task)

    async def _run(self, task: Task) -> TaskReply:
        self._check_serving()
        if not 0 < task.timeout_s <= MAX_TIMEOUT_S:  # also refuses nan
            raise InvalidInput(f"timeout_s must be above 0 and at most {MAX_TIMEOUT_S:g} s, not {task.timeout_s}")
        if why := self._crashing_jobs.get(digest_of(task)) if task.attempt > 1 else None:
            raise WorkerCrashed(why)  # the retry belongs on another node
        limit = max(8, self.slots) if self._queue is None else self._queue
        if not may_queue(task, self._jobs.values(), self._assignment.queued, limit):
            wait_s = self._waiting_time()
            raise self._overloaded(f"{self._assignment.queued} tasks are already waiting for a worker", wait_s)
        self._numbers += 1
        timeout_s = run_s(task.timeout_s, self.time_limits.get(task.program, UNDECLARED))
        task = replace(task, mark=f"{self._mark}{self._numbers}{task.mark}")  # keeps a lane suffix
        job = Job(self._numbers, Run(self._numbers, task), self._loop.create_future(), timeout_s)
        self._jobs[job.number] = job
        self._assignment.add(job.number)
        with self._overdue.tracking(job):
            self._assign()
            in_line = 0 if self._assignment.runs(job.number) else self._assignment.queued
            reply = await self._outcome(job)
        return replace(reply, in_line=in_line, is_paid=task_costs.settle(task.mark, reply.account))

    def extend_timeouts(self, run_id: str, seconds: float) -> None:
        """Stop the clocks of a run's tasks for a wait that has just passed."""
        for job in self._jobs.values():
            is_of_run = isinstance(job.message, Run) and split_payer(job.message.task.id)[0] == run_id
            if job.requests is not None and is_of_run:
                job.requests.add_wait(seconds)

    async def call_tool(self, name: str, args: Mapping[str, Any], *, timeout_s: float = 30.0) -> Any:
        """Call one of the app's tools in a worker. It takes no slot, so programs waiting for tools cannot deadlock.

        Raises UnknownMethod, InvalidInput naming the argument, MeshTimeout, Overloaded, WorkerCrashed, or RemoteError
        if the tool raised.
        """
        self._check_serving()
        packed = pack(dict(args), name=f"{name}'s arguments")
        seats = [seat.name for seat in self._assignment.workers.values() if seat.open]
        calls = [job.worker for job in self._jobs.values() if job.worker]
        if not seats or len(calls) >= MAX_TOOL_CALLS:
            raise self._overloaded("no worker is free to call a tool", 0.5)
        worker = min(seats, key=calls.count)
        self._numbers += 1
        message = RunTool(self._numbers, name, packed, timeout_s, next_tool_depth(name), call_owner.get())
        job = Job(self._numbers, message, self._loop.create_future(), timeout_s, self._loop.time(), worker)
        self._jobs[job.number] = job
        self._supervisor.members[worker].worker.send(message)
        result = await self._outcome(job)
        if result.error is not None:
            raise tool_error(result.error)
        return unpack(result.prediction)

    def set_variables(self, values: Mapping[str, Any]) -> None:
        """Push all variables to current and future workers. Runs that start later see them."""
        self._variables = Variables(pack(dict(values), name="variables"))
        for member in self._supervisor.members.values():
            if member.ready.done():
                member.worker.send(self._variables)

    @property
    def slots(self) -> int:
        """The task capacity, including workers that are being restarted."""
        return self._supervisor.size * self._threads

    @property
    def taken(self) -> int:
        """The number of unavailable slots: running and queued tasks, plus the slots of starting workers."""
        return self.busy + max(0, self.slots - self._assignment.slots)

    @property
    def trouble(self) -> str:
        """The reason the pool cannot run tasks; empty if it is healthy or a worker is starting."""
        return self._supervisor.trouble

    @property
    def busy(self) -> int:
        """The number of running and queued tasks."""
        return self._assignment.running + self._assignment.queued

    def programs(self) -> frozenset[str]:
        """The names of the programs that can be run."""
        return self._programs

    def tools(self) -> frozenset[str]:
        """The names of the tools that can be called."""
        return self._tools

    @property
    def version(self) -> str:
        """The app version that the workers have loaded; empty if unknown."""
        return " and ".join(self.versions)

    @property
    def versions(self) -> list[str]:
        """The loaded app versions; more than one only during a reload."""
        return self._supervisor.versions

    def statistics(self) -> dict[str, Any]:
        """Return cumulative counters and each worker's status.

        `given_up` lists the errors of crash-looping workers, and `unbuilt` the build errors by program.
        """
        return {
            "slots": self.slots,
            "busy": self.busy,
            "waiting": self._assignment.queued,
            **self._counts,
            "restarts": self._supervisor.restarts,
            "given_up": self._supervisor.gave_up,
            "unbuilt": self.unbuilt.errors(),
            "version": self.version,
            "run_seconds": round(self._run_s, 6),
            "workers": [self._describe(member) for member in list(self._supervisor.members.values())],
        }

    def _describe(self, member: SupervisedWorker) -> dict[str, Any]:
        seat = self._assignment.workers.get(member.name)
        return member.describe(None if seat is None else len(seat.held), self._loop.time())

    def version_of(self, worker: str) -> str:
        """Return a worker's app version; empty if unknown."""
        member = self._supervisor.members.get(worker)
        return member.version if member is not None else ""

    # Jobs.

    async def _outcome(self, job: Job) -> TaskReply:
        if self._health_timer is not None:
            self._health_timer.expedite()
        try:
            return await job.future
        except asyncio.CancelledError:
            self._cancel(job)
            raise

    def _assign(self) -> None:
        given = self._assignment.assign()
        if given:
            now = self._loop.time()
            for name, number in given:
                job = self._jobs[number]
                job.sent_at = now if self._assignment.runs(number) else 0.0
                self._supervisor.members[name].worker.send(job.message)

    def _cancel(self, job: Job) -> None:
        if job.number not in self._jobs:
            return
        self._counts["cancelled"] += 1
        self._calls.abandon(job)
        holder = self._supervisor.members.get(job.worker or self._assignment.holder(job.number) or "")
        if holder is None:
            self._forget(job.number)
        else:
            holder.worker.send(Cancel(job.number))  # the slot stays taken until the worker confirms

    def _forget(self, number: int) -> None:
        if (job := self._jobs.pop(number, None)) is not None:
            abandoned_runs.discard(job.mark)
        begun = self._jobs.get(self._assignment.free(number) or 0)
        if begun is not None:
            begun.sent_at = self._loop.time()
        self._calls.cancel(number)
        if not self._jobs:
            self._idle.set()

    def _waiting_time(self) -> float:
        rounds = (self._assignment.queued + 1) / max(1, self.slots)
        return min(10.0, max(0.05, self._run_s / max(1, self._counts["done"]) * rounds))

    def _overloaded(self, why: str, wait_s: float) -> Overloaded:
        self._counts["refused"] += 1
        return Overloaded(f"{why}; retry in {wait_s:.2f} s", retry_after_s=wait_s)

    def _check_serving(self) -> None:
        if self._state != "serving":
            raise Closed(f"this node's worker pool is {self._state}; send the task to another node")
        if self._supervisor.broken:
            raise self._broken()

    def _broken(self) -> NoWorker:
        why = self._supervisor.gave_up[0]
        return NoWorker(f"this node's workers keep crashing (the last one {why}); fix the app and reload it")

    async def _own_tool(self, name: str, args: dict[str, Any], task: Task) -> Any:
        return await self.call_tool(name, args, timeout_s=task.timeout_s)

    # Messages from workers.

    def _received(self, name: str, messages: list[FromWorker]) -> None:
        member = self._supervisor.members.get(name)
        for message in messages:
            if isinstance(message, Done):
                self._done(member, message)
            elif isinstance(message, WorkerModelUsage):
                self.models.add(message.uses)
            elif member is None:
                continue
            elif isinstance(message, Declined):
                self._declined(message)
            elif isinstance(message, TimedOut):
                self._timed_out(member, message)
            elif isinstance(message, Built):
                self._built(member, message.job)
            elif isinstance(message, Stuck):
                self._supervisor.stuck(member, message.job)
            elif isinstance(message, ToolCall):
                self._calls.start(member.worker, self._jobs.get(message.job), message)
            elif isinstance(message, Ready):
                self._ready(member, message)
            elif isinstance(message, Failed):
                self._supervisor.failed(member, message.message)
        if member is not None:
            member.last_contact_at = self._loop.time()
            member.disturbed_at = None
            if member.retiring:
                self._supervisor.end_if_idle(member)
        self._assign()

    def _done(self, member: SupervisedWorker | None, message: Done) -> None:
        job = self._jobs.get(message.job)
        if job is None:
            return
        is_awaited = job.end(message.result)
        if is_awaited:
            self._counts["done"] += 1
            if message.result.error is not None:
                self._counts["raised"] += 1
            self._run_s += message.result.seconds
        if member is not None:
            self._supervisor.worked(member)
            if message.job in member.stuck:
                self._supervisor.on_unblocked(member, message.job)
        holder = self._supervisor.members.get(self._assignment.holder(job.number) or "")
        if holder is not None and holder is not member:
            # The first worker replied before it died, so the retry is redundant.
            holder.worker.send(Cancel(job.number))
        self._forget(message.job)
        if not is_awaited:
            self._on_change()  # the caller left before this slot was freed

    def _declined(self, message: Declined) -> None:
        job = self._jobs.get(message.job)
        if job is not None:
            is_unbuilt = message.fault.code == AppError.code or message.fault.reason in _STATE_REJECTED
            if is_unbuilt and isinstance(job.message, Run):
                self.unbuilt.record(job.message.task, message.fault.message)
            if job.end(from_fault(message.fault)):
                self._counts["declined"] += 1
            self._forget(message.job)

    def _timed_out(self, member: SupervisedWorker, message: TimedOut) -> None:
        job = self._jobs.get(message.job)
        if job is not None:
            if job.time_out(from_fault(message.fault), message.prediction, member.name):
                self._counts["timed_out"] += 1
            self._calls.abandon(job)

    def _built(self, member: SupervisedWorker, number: int) -> None:
        job = self._jobs.get(number)
        if job is not None and isinstance(job.message, Run):
            job.sent_at = self._loop.time()
            self.unbuilt.built(job.message.task)
            member.built.add((job.message.task.program, job.message.task.state))

    def _ready(self, member: SupervisedWorker, message: Ready) -> None:
        if self._variables is not None:
            member.worker.send(self._variables)
        self._supervisor.ready(member, message)

    # Supervisor callbacks.

    def on_serving(self, member: SupervisedWorker) -> None:
        """Adopt a ready worker's programs and tools, and start assigning jobs to it."""
        loaded = member.ready.result()
        self._programs, self._tools = frozenset(loaded.programs), frozenset(loaded.tools)
        self.ecosystems = {group.name: group for group in loaded.ecosystems}
        self._loaded_limits.update(loaded.time_limits)
        self._assignment.add_worker(member.name, self._threads)
        self._assign()
        self._on_change()

    def work_of(self, member: SupervisedWorker) -> int:
        """Return the number of jobs running on a worker."""
        seat = self._assignment.workers.get(member.name)
        return len(seat.held) if seat is not None else 0

    def may_leave(self, member: SupervisedWorker) -> bool:
        """Whether a worker has only stuck jobs left."""
        seat = self._assignment.workers.get(member.name)
        held = {job.number for job in self._jobs.values() if job.worker == member.name}
        return (held | seat.held if seat is not None else held) <= member.stuck

    def on_retiring(self, member: SupervisedWorker) -> None:
        """Stop assigning jobs to a worker."""
        self._assignment.close(member.name)
        self._on_change()

    def on_left(self, member: SupervisedWorker, why: str) -> bool:
        """Retry or fail the jobs of an exited worker. Return whether it had any."""
        self._assignment.requeue_prefetched(member.name)
        seat = self._assignment.workers.get(member.name)
        held = tuple(seat.held) if seat is not None else ()
        for number in held:
            job = self._jobs.get(number)
            if job is None or job.future.done():  # it timed out or was cancelled: nobody waits for it
                self._forget(number)
        given_up = self._assignment.remove_worker(member.name, member.innocent)
        for number in given_up:
            job = self._jobs[number]
            killed = f"{job.name} crashed its worker {MAX_ATTEMPTS} times; the last worker {why}"
            if isinstance(job.message, Run):
                self._crashing_jobs[digest_of(job.message.task)] = killed
                while len(self._crashing_jobs) > MAX_CRASHING_JOBS:
                    del self._crashing_jobs[next(iter(self._crashing_jobs))]
            job.end(WorkerCrashed(killed))
            self._forget(number)
        for job in [job for job in self._jobs.values() if job.worker == member.name]:
            job.end(WorkerCrashed(f"{job.name}: its worker {why}"))
            self._forget(job.number)
        for number in held:
            self._calls.cancel(number)  # the run restarts elsewhere
        if not member.retiring:
            self._counts["crashes"] += 1
            self._counts["tasks_given_up"] += len(given_up)
            self._counts["retried"] += sum(number in self._jobs for number in held)
        self._assign()
        self._on_change()
        return bool(held)

    def on_crash_loop(self, why: str) -> None:
        """Report a crash loop, and fail all jobs if no worker is left."""
        if self._crash_loop_seam is not None:
            self._crash_loop_seam(why)
        if self._supervisor.broken:
            for job in list(self._jobs.values()):
                job.end(self._broken())
                self._forget(job.number)
        self._on_change()

    def _check_health(self, now: float, paused_s: float, *, idle: bool) -> None:
        self._counts["timed_out"] += self._overdue.check(now, grace_s=OVERDUE_S)
        self._supervisor.check_health(now, paused_s, idle=idle)


def ThreadPool(app: App, *, threads: int = 8, limits: Limits | None = None, **seams: Any) -> WorkerPool:  # noqa: N802 - reads as the class it stands in for
    """A `WorkerPool` whose one worker lives in threads of this process: for notebooks and clients."""
    return WorkerPool(app, workers=1, threads=threads, limits=limits, host=ThreadHost(app), **seams)


__all__ = ["Limits", "ThreadPool", "WorkerPool"]
