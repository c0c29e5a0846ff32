"""Runs programs, metrics and tools inside a worker, and sends the results to the pool.

Synchronous functions run in threads; coroutines and all bookkeeping run on the worker's loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import os
import time
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import Future
from contextvars import Context, ContextVar, copy_context
from functools import partial
from types import MappingProxyType
from typing import Any, TypeAlias

from meshnode import usage
from meshnode.core.serialization import pack, unpack
from meshnode.core.task_context import tool_depth
from meshnode.core.text.suggestions import did_you_mean
from meshnode.core.tracebacks import redacted_fault
from meshnode.errors import Closed, ConfigError, InvalidInput, MeshError, MeshTimeout, UnknownMethod, to_fault
from meshnode.programs.app import App
from meshnode.programs.metric_labels import is_labels_error
from meshnode.programs.tasks.ownership import begin_call
from meshnode.programs.tasks.result import BatchScore, TaskError, TaskReply
from meshnode.programs.tasks.timeouts import UNDECLARED, build_s, build_timeout_error, run_s, run_timeout_error
from meshnode.recovery import Reason
from meshnode.state.variable_declarations import connected, guarded, variables_here
from meshnode.workers.output_capture import log_context
from meshnode.workers.program_builder import Program, Programs
from meshnode.workers.program_session import ProgramSession, Tools
from meshnode.workers.protocol import (
    COMPARE_WITH_SCRIPT,
    Built,
    Cancel,
    Declined,
    Done,
    Extend,
    FromWorker,
    Ping,
    Pong,
    Run,
    RunTool,
    Stuck,
    Task,
    TimedOut,
    ToolResult,
    ToWorker,
    Variables,
    WorkerModelUsage,
)
from meshnode.workers.task_setup import (
    UNSCORED,
    Metric,
    Scored,
    TaskRecorder,
    build_program,
    compare_with_script,
    prepare,
    ready_program,
    score_batch,
    task_variables,
)
from meshnode.workers.thread_names import name_thread
from meshnode.workers.threads import Interrupted, Job, Threads
from meshnode.workers.tool_client import ToolClient

STUCK_AFTER_S = 1.0  # how long an interrupted run may take to end
CANCEL_GRACE_S = 1.0  # grace period before a cancelled run is interrupted
TOOL_THREADS = 32

#: A value or an exception. Futures cannot carry every exception: SystemExit stops the loop, and StopIteration is
#: rejected.
_Outcome: TypeAlias = tuple[Any, BaseException | None]

_NOTHING: Mapping[str, Any] = MappingProxyType({})


class _Running:
    """A running job. outcome: the message to send when it ends."""

    __slots__ = (
        "dropped",
        "end_call",
        "is_built",
        "job",
        "outcome",
        "prediction",
        "program",
        "task",
        "thread",
        "timer",
        "work",
    )

    def __init__(self, job: int, work: Task | RunTool) -> None:
        self.job = job
        self.work = work
        self.outcome: FromWorker | None = None
        self.program: Program | None = None
        self.prediction = b""
        self.is_built = False
        self.thread: Job | None = None
        self.task: asyncio.Task[None] | None = None
        self.timer: asyncio.TimerHandle | None = None
        self.end_call: Callable[[], None] = _do_nothing
        self.dropped = False  # timed out or cancelled: discard the result


#: The job whose code runs here: in its thread, or in its tasks on the loop.
_current_job: ContextVar[_Running | None] = ContextVar("running_here", default=None)


class Runner:
    """Runs the jobs of one app. `send` and all public methods are called on `loop`."""

    def __init__(
        self, app: App, name: str, threads: int, send: Callable[[FromWorker], None], loop: asyncio.AbstractEventLoop
    ) -> None:
        self._app = app
        self._name = name
        self._send = send
        self._loop = loop
        self._pid = os.getpid()
        self._programs = Programs(app)
        self._threads = Threads(threads, "program")
        self._tool_threads = Threads(TOOL_THREADS, "tool")
        self._variables = _NOTHING
        self._free_slots = threads
        self._ahead: OrderedDict[int, Task] = OrderedDict()  # prefetched tasks
        self._running: dict[int, _Running] = {}
        self._tool_client = ToolClient(send, loop, self._is_active)
        self._ended: deque[_Running] = deque()
        self._collecting = False
        self._last_message_at = loop.time()

    def handle(self, message: ToWorker) -> None:
        """Handle one message. A failure is reported and does not block later messages."""
        self._last_message_at = self._loop.time()
        try:
            self._act(message)
        except Exception as error:
            fault = redacted_fault(error)
            if isinstance(message, Run | RunTool):
                self._send(Declined(message.job, fault))

    def _act(self, message: ToWorker) -> None:
        if isinstance(message, Run):
            if self._free_slots:
                self._run(message.job, message.task)
            else:
                self._ahead[message.job] = message.task
        elif isinstance(message, Ping):
            self._report_usage()
            self._send(Pong())
        elif isinstance(message, Cancel):
            self._cancel(message.job)
        elif isinstance(message, Extend):
            self._postpone(self._running.get(message.job), message.seconds)
        elif isinstance(message, RunTool):
            self._run_tool(message)
        elif isinstance(message, ToolResult):
            self._tool_client.on_result(message)
        elif isinstance(message, Variables):
            self._variables = MappingProxyType(unpack(message.values))

    def close(self) -> None:
        """Stop starting jobs, cancel coroutines and stop idle threads. Busy threads keep running."""
        self._ahead.clear()
        for running in list(self._running.values()):
            self._cancel(running.job)
        self._threads.close()
        self._tool_threads.close()

    # Starting and ending jobs, on the loop.

    def _run(self, job: int, task: Task) -> None:
        self._free_slots -= 1
        running = self._running[job] = _Running(job, task)
        running.program = ready_program(self._app, self._programs, task)
        running.is_built = running.program is not None
        self._arm(running)
        if running.program is not None and running.program.is_async:
            running.task = self._loop.create_task(self._run_async(running, running.program, task))
            return
        running.thread = self._threads.submit(partial(self._run_sync, running, task), partial(self._hand_over, running))

    def _run_tool(self, message: RunTool) -> None:
        running = self._running[message.job] = _Running(message.job, message)
        if message.name == COMPARE_WITH_SCRIPT:
            self._start_tool(running, partial(compare_with_script, self._app, self._programs, **unpack(message.args)))
            return
        tool = self._app.tools.get(message.name)
        try:
            if tool is None:
                known = ", ".join(sorted(self._app.tools)) or "none"
                hint = did_you_mean(message.name, self._app.tools, end=" ")
                raise UnknownMethod(f"no tool {message.name!r}; {hint}available: {known}")
            args = tool.check(unpack(message.args))
        except MeshError as error:
            running.outcome = Declined(message.job, to_fault(error))
            self._finish(running)
            return
        self._start_tool(running, partial(tool.function, **args), is_async=tool.is_async)

    def _start_tool(self, running: _Running, call: Callable[[], Any], *, is_async: bool = False) -> None:
        self._arm(running)
        if is_async:
            running.task = self._loop.create_task(self._tool_async(running, call))
        else:
            work = partial(self._tool_sync, running, call)
            running.thread = self._tool_threads.submit(work, partial(self._hand_over, running))

    def _begin(self, running: _Running) -> None:
        """Start a job's run timeout once its program is built."""
        if running.job in self._running and not running.dropped:
            running.is_built = True
            self._send(Built(running.job))
            self._arm(running)

    def _arm(self, running: _Running) -> None:
        """Start the timeout for the job's current phase."""
        if running.timer is not None:
            running.timer.cancel()
        work = running.work
        if isinstance(work, RunTool):
            seconds = work.timeout_s
        else:
            declared = self._app.time_limits.get(work.program, UNDECLARED)
            limit_s = run_s if running.is_built else build_s
            seconds = limit_s(work.timeout_s, declared)
        running.timer = self._loop.call_later(seconds, self._expire, running)

    def _postpone(self, running: _Running | None, seconds: float) -> None:
        if running is not None and running.timer is not None and not running.dropped:
            due = running.timer.when() + seconds
            running.timer.cancel()
            running.timer = self._loop.call_at(due, self._expire, running)

    def _timeout_error(self, running: _Running) -> MeshError:
        work = running.work
        if isinstance(work, RunTool):
            return MeshTimeout(f"tool {work.name!r} ran longer than {work.timeout_s:g} s, its timeout")
        declared = self._app.time_limits.get(work.program, UNDECLARED)
        if running.is_built:
            return run_timeout_error(work.program, work.timeout_s, declared)
        return build_timeout_error(work.program, work.timeout_s, declared)

    def unblock(self) -> None:
        """Interrupt a timed-out job that blocks the loop. Called from a signal handler.

        The deadlines of other jobs are extended by the time they were blocked.
        """
        running = _current_job.get()
        if running is None or running.outcome is not None or running.timer is None:
            return
        if not running.dropped:
            now = self._loop.time()
            if now < running.timer.when():
                return
            for other in self._running.values():
                if other is not running:
                    self._postpone(other, now - self._last_message_at)
            running.timer.cancel()
            self._expire(running)
        raise Interrupted

    def _expire(self, running: _Running) -> None:
        late = self._timeout_error(running)
        self._send(TimedOut(running.job, to_fault(late), running.prediction))
        self._drop(running, MeshTimeout("the run that called this tool timed out"))
        if running.thread is not None:
            self._threads.interrupt(running.thread)
        running.timer = self._loop.call_later(STUCK_AFTER_S, self._give_up, running)

    def _cancel(self, job: int) -> None:
        if self._ahead.pop(job, None) is not None:
            self._send(Done(job, TaskReply(worker=self._name)))
            return
        running = self._running.get(job)
        if running is not None:
            self._drop(running, Closed("the run that called this tool was cancelled"))
            if isinstance(running.work, Task):
                self._loop.call_later(CANCEL_GRACE_S, self._interrupt, running)

    def _interrupt(self, running: _Running) -> None:
        """Interrupt a cancelled job's thread, repeatedly, because user code may catch the exception."""
        if running.job in self._running and running.thread is not None:
            self._threads.interrupt(running.thread)
            self._loop.call_later(CANCEL_GRACE_S, self._interrupt, running)

    def _drop(self, running: _Running, why: MeshError) -> None:
        if running.task is not None:
            coroutine: Any = running.task.get_coro()
            if not running.dropped and inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED:
                # A task that is cancelled before its first step runs none of its code, and so cannot finish its job.
                running.task.add_done_callback(lambda _: self._finish(running))
            running.task.cancel()
        running.dropped = True
        self._tool_client.abandon(running.job, why)

    def _give_up(self, running: _Running) -> None:
        if running.job in self._running:
            self._send(Stuck(running.job))

    def _finish(self, running: _Running) -> None:
        if os.getpid() != self._pid:
            os._exit(0)  # an async program forked, and this is the child: it shares our socket and must not use it
        self._running.pop(running.job, None)
        running.end_call()
        if running.timer is not None:
            running.timer.cancel()
        self._tool_client.abandon(running.job)
        self._report_usage()
        if running.dropped or running.outcome is None:
            self._send(Done(running.job, TaskReply(worker=self._name)))
        else:
            self._send(running.outcome)
        if isinstance(running.work, Task):
            self._free_slots += 1
            if self._ahead:
                self._run(*self._ahead.popitem(last=False))

    def _report_usage(self) -> None:
        if uses := usage.take():
            self._send(WorkerModelUsage(uses))

    def _hand_over(self, running: _Running) -> None:
        """Pass a finished job from its thread to the loop."""
        self._ended.append(running)
        if not self._collecting:
            self._collecting = True
            with contextlib.suppress(RuntimeError):  # the loop is closed: nobody waits for it
                self._loop.call_soon_threadsafe(self._collect)

    def _collect(self) -> None:
        self._collecting = False
        while self._ended:
            running = self._ended.popleft()
            running.thread = None
            if running.outcome is None and running.program is not None and not running.dropped:
                # It was built in the thread and turned out to be async.
                assert isinstance(running.work, Task)
                running.task = self._loop.create_task(self._run_async(running, running.program, running.work))
            else:
                self._finish(running)

    # Running programs.

    def _run_sync(self, running: _Running, task: Task) -> None:
        """Build the program if needed, run it and score the result. Runs in a thread."""
        if running.dropped:
            return  # timed out or cancelled before a thread took it, when there was nothing to interrupt
        name_thread(running.job)
        try:
            self._build_and_run(running, task)
        except Interrupted:
            raise
        except BaseException as error:  # e.g. raised while inspecting the builder's result
            running.outcome = Done(running.job, TaskReply(error=describe(error), worker=self._name))

    def _build_and_run(self, running: _Running, task: Task) -> None:
        program = running.program
        if program is None:
            try:
                program = build_program(self._app, self._programs, task)
            except MeshError as error:
                running.outcome = Declined(running.job, to_fault(error))
                return
            if running.dropped:
                return  # timed out or cancelled during the build
            with contextlib.suppress(RuntimeError):  # the loop was closed meanwhile: nobody waits for it
                self._loop.call_soon_threadsafe(self._begin, running)
            if program.is_async:
                running.program = program
                return
        try:
            inputs, metric, _ = prepare(self._app, task, program)
        except MeshError as error:
            running.outcome = _declined(running.job, error)
            return
        # A fresh context keeps context variables from leaking into the next run.
        running.outcome = Context().run(self._call_sync, running, program, inputs, metric)

    def _call_sync(self, running: _Running, program: Program, inputs: Any, metric: Metric | None) -> FromWorker:
        assert isinstance(running.work, Task)
        prediction, score, error = b"", UNSCORED, None
        batch: tuple[BatchScore | None, ...] = ()
        recorder = TaskRecorder(running.work, self._name, program)
        _current_job.set(running)
        try:
            session = self._session(running, program)
            variables_here.set(session.variables)
            log_context.set(self._trace(running))
            try:
                value = program.call(inputs, session)
            finally:
                if os.getpid() != self._pid:
                    os._exit(0)  # a forked child, which may block for good on a lock that another thread held
            if inspect.isawaitable(value):
                value = _result(asyncio.run_coroutine_threadsafe(_outcome(value), self._loop).result())
            prediction = running.prediction = _pack_prediction(program, value)
            recorder.note_prediction(value)
            if metric is not None:
                score = metric(value)
                batch = score_batch(self._app, self._programs, running.work)
        except BaseException as raised:  # includes SystemExit, which must end only the run, not the worker
            if is_labels_error(raised):
                return _declined(running.job, raised)
            error = describe(raised)
        return Done(running.job, recorder.reply(prediction, score, error, batch))

    async def _run_async(self, running: _Running, program: Program, task: Task) -> None:
        _current_job.set(running)
        recorder = TaskRecorder(task, self._name, program)
        prediction, score, error = b"", UNSCORED, None
        try:
            try:
                inputs, metric, is_immediate = prepare(self._app, task, program)
            except MeshError as refused:
                running.outcome = Declined(running.job, to_fault(refused))
                return
            session = self._session(running, program)
            variables_here.set(session.variables)
            log_context.set(self._trace(running))
            value = await program.call(inputs, session)
            prediction = running.prediction = _pack_prediction(program, value)
            recorder.note_prediction(value)
            if metric is not None:
                score = metric(value) if is_immediate else await self._in_thread(partial(metric, value))
        except BaseException as raised:  # includes a cancellation that the program caused itself
            error = describe(raised)
        finally:
            if running.outcome is None:
                running.outcome = Done(running.job, recorder.reply(prediction, score, error))
            self._finish(running)

    async def _in_thread(self, work: Callable[[], Scored]) -> Scored:
        future: Future[_Outcome] = Future()

        def run() -> None:
            try:
                future.set_result((work(), None))
            except BaseException as error:
                future.set_result((None, error))

        self._threads.submit(partial(copy_context().run, run), _do_nothing)
        scored: Scored = _result(await asyncio.wrap_future(future))
        return scored

    # Tools: those of this app, and calls of programs to their session's owner.

    def _share_variables(self) -> None:
        if not connected:  # a tool in a node's own process reads that node's copy
            variables_here.set(guarded(self._variables))

    def _tool_sync(self, running: _Running, call: Callable[[], Any]) -> None:
        running.outcome = Context().run(self._call_tool, running, call)

    def _call_tool(self, running: _Running, call: Callable[[], Any]) -> FromWorker:
        started = time.perf_counter()
        _propagate_depth(running)
        self._share_variables()
        try:
            result = TaskReply(pack(call()), None, None, time.perf_counter() - started, self._name)
        except BaseException as raised:
            result = TaskReply(b"", None, describe(raised), time.perf_counter() - started, self._name)
        return Done(running.job, result)

    async def _tool_async(self, running: _Running, call: Callable[[], Any]) -> None:
        _current_job.set(running)
        _propagate_depth(running)
        self._share_variables()
        started = time.perf_counter()
        try:
            result = TaskReply(pack(await call()), None, None, time.perf_counter() - started, self._name)
        except BaseException as raised:
            result = TaskReply(b"", None, describe(raised), time.perf_counter() - started, self._name)
        running.outcome = Done(running.job, result)
        self._finish(running)

    @staticmethod
    def _trace(running: _Running) -> Mapping[str, str]:
        return (running.work.trace if isinstance(running.work, Task) else None) or _NOTHING

    def _session(self, running: _Running, program: Program) -> ProgramSession:
        task = running.work
        assert isinstance(task, Task), "tools have no session of their own"
        variables = task_variables(self._app, task, program, self._variables)
        tools = Tools(partial(self._tool_client.call, running.job))
        names = task.program, task.id or task.session, task.mark, task.user
        session = ProgramSession(task.session, task.caller, task.attempt, variables, tools, *names)
        running.end_call = begin_call(names)
        _propagate_depth(running)
        return session

    def _is_active(self, job: int) -> bool:
        return job in self._running and not self._running[job].dropped


def _propagate_depth(running: _Running) -> None:
    """Propagate the job's tool call depth, and a tool's owner, to the calls it makes."""
    if isinstance(running.work, RunTool):
        running.end_call = begin_call(running.work.owner)
    tool_depth.set(running.work.depth)


def _declined(job: int, error: BaseException) -> Declined:
    if is_labels_error(error):  # for an InvalidInput, a coordinator of release 0.9.0 would score the row 0
        error = ConfigError(str(error), reason=Reason.NEEDS_LABELS)
    return Declined(job, to_fault(error))


def describe(error: BaseException) -> TaskError:
    """Convert an exception to its serializable form."""
    return TaskError.from_exception(error)


def _pack_prediction(program: Program, value: Any) -> bytes:
    if not isinstance(value, Mapping):
        raise TypeError(f"program {program.name!r} returned a {type(value).__name__}; return a dict")
    try:
        return pack(dict(value), name="prediction")
    except InvalidInput as error:
        error.reason = Reason.BAD_PREDICTION
        raise


async def _outcome(value: Awaitable[Any]) -> _Outcome:
    try:
        return await value, None
    except BaseException as error:
        return None, error


def _result(outcome: _Outcome) -> Any:
    value, error = outcome
    if error is not None:
        raise error
    return value


def _do_nothing() -> None:
    pass
