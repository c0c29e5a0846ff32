"""Keeps DSPy from scoring an outage or a used-up budget, while a mesh is open or one of our optimizers runs.

DSPy gives an example that raises its `failure_score`, and GEPA and SIMBA catch the exception even earlier. So each
example notes the failures of its model requests. It runs again while they are an outage, and if the outage lasts, its
evaluation raises. MIPROv2 scores that exception too, so `guarded` raises it again at the end of a search.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import dspy
from msgspec.structs import replace

from meshnode.core.backoff import backoff_delay
from meshnode.core.task_context import paying_user, run_user
from meshnode.errors import MeshError, MeshTimeout
from meshnode.evaluation import failures
from meshnode.integrations.dspy_patches.metering import refuse_uncovered
from meshnode.integrations.dspy_provider import is_connected
from meshnode.programs.tasks.result import TaskError
from meshnode.recovery import Category, Reason, category_of_status

_SETTING = "_mesh_attempt"  # takes an example's `_Attempt` to DSPy's threads; the "_" prefix keeps it local


@dataclass
class _Attempt:
    """One run of an example.

    failure: that of a model request, unless the program is to blame. open_requests: when each of those began.
    """

    failure: TaskError | None = None
    began_at: float = field(default_factory=time.monotonic)
    open_requests: list[float] = field(default_factory=list)

    def run(self, function: Callable[[], Any]) -> tuple[Any, TaskError | None]:
        """Return the result and the failure. Raises what the program is to blame for."""
        try:
            with dspy.context(**{_SETTING: self}):
                return function(), self.failure
        except Exception as error:
            halfway = (self.began_at + time.monotonic()) / 2  # as in `TaskRequests.timeout_cause`
            if isinstance(error, MeshTimeout) and min(self.open_requests, default=halfway) < halfway:
                return None, TaskError.from_exception(error)
            if (failure := self.failure or failure_of(error)) is None:
                raise
            return None, failure


@dataclass
class Block:
    """A session, a search or a single evaluation. error: why an evaluation in it has no score."""

    session: Block | None
    is_session: bool = False
    has_succeeded: bool = False
    error: MeshError | None = None

    def fail(self, error: MeshError) -> None:
        """End the block's evaluations."""
        self.error = error
        if self.session is not None:
            self.session.error = error


_block: ContextVar[Block | None] = ContextVar("guarded block", default=None)


@contextmanager
def guarded(*code: Any, is_session: bool = False) -> Iterator[Block]:
    """Guard all of DSPy's parallel work in a block, and charge it to the user. A search raises even a caught error.

    code: the program and the metric, for `refuse_uncovered`.
    """
    outer = _block.get()
    outer_user = run_user.get()
    block = Block(None, is_session=True) if is_session else _search_block()
    _block.set(block)
    run_user.set(paying_user())
    try:
        if block is not outer and code:
            refuse_uncovered(*code)
        yield block
    finally:  # without tokens, because a notebook may end the block in another context
        _block.set(outer)
        run_user.set(outer_user)
    if block.error is not None and not is_session:
        raise block.error


def _search_block() -> Block:
    """Return the block of the enclosing search, or else a new one."""
    outer = _block.get()
    return Block(outer) if outer is None or outer.is_session else outer


def note_failure(failure: TaskError | None) -> None:
    """Record a `failure_of` a remote call for the current example, if there is one."""
    attempt: _Attempt | None = dspy.settings.get(_SETTING)
    if attempt is not None and failure is not None:
        attempt.failure = failure


@contextmanager
def model_request() -> Iterator[None]:
    """Record a request for the current example. One that a timeout interrupts stays open."""
    attempt: _Attempt = dspy.settings.get(_SETTING) or _Attempt()
    began_at = time.monotonic()
    attempt.open_requests.append(began_at)
    try:
        yield
    except Exception as error:
        attempt.open_requests.remove(began_at)
        attempt.failure = failure_of(error) or attempt.failure
        raise
    attempt.open_requests.remove(began_at)


def has_failure() -> bool:
    """Return whether the current example will run again, or end its evaluation."""
    attempt: _Attempt | None = dspy.settings.get(_SETTING)
    return attempt is not None and attempt.failure is not None


def failure_of(error: BaseException) -> TaskError | None:
    """Describe an exception if it comes from an outage or a used-up budget."""
    if isinstance(error, MeshTimeout) and error.reason != Reason.OUTAGE:  # the example's own timeout
        return None
    failure = TaskError.from_exception(error)
    status = getattr(error, "status", None) or 0
    if failure.code == "LMServerError" and category_of_status(status) is Category.BUSY:
        failure = replace(failure, code=f"http_{status}")
    return failure if failures.budget_error_of(failure) or failures.is_infrastructure_failure(failure) else None


def run_guarded[T](function: Callable[[], T]) -> T:
    """Run a search's single example or its own request, as `_execute` runs many. Raises MeshError if that ends it."""
    block = _block.get()
    if block is None or block.is_session or dspy.settings.get(_SETTING) is not None:
        return function()
    result: T = _run(function, block)
    if block.error is not None:
        raise block.error
    return result


def _evaluate_or_compile(original: Callable[..., Any], owner: Any, *args: Any, **options: Any) -> Any:
    program = args[0] if args else options.get("student", options.get("program"))
    metric = options.get("metric") or getattr(owner, "metric", None) or getattr(owner, "metric_fn", None)
    with guarded(program, metric) if is_connected() else nullcontext():
        return original(owner, *args, **options)


def _bootstrap_example(original: Callable[..., Any], optimizer: Any, *args: Any, **options: Any) -> Any:
    counts = {name: len(demos) for name, demos in optimizer.name2traces.items()}
    error_count = optimizer.error_count

    def attempt() -> Any:
        optimizer.error_count = error_count
        for name, demos in optimizer.name2traces.items():
            del demos[counts[name] :]  # those of a failed attempt
        return original(optimizer, *args, **options)

    return run_guarded(attempt)


def _execute(original: Callable[..., Any], executor: Any, function: Callable[[Any], Any], data: Any) -> Any:
    user = run_user.get()
    if not user:
        return original(executor, function, data)
    block = None if _block.get() is None else _search_block()  # None inside an example

    def run(example: Any) -> Any:
        token = run_user.set(user)  # DSPy's threads do not inherit it
        try:
            return function(example) if block is None else _run(partial(function, example), block)
        finally:
            run_user.reset(token)

    results = original(executor, run, data)
    if block is not None and block.error is not None:
        raise block.error
    return results


def _run(function: Callable[[], Any], block: Block) -> Any:
    """Return an example's result, or None if its evaluation has no score."""
    deadline = None
    delay_s = 0.0
    while block.error is None:
        attempt = _Attempt()
        result, failure = attempt.run(function)
        if failure is None:
            block.has_succeeded = True
            return result
        if deadline is None:
            has_waited = failures.category_of_error(failure) is Category.BUSY  # in the gateway
            deadline = (attempt.began_at if has_waited else time.monotonic()) + failures.OUTAGE_WAIT_S
        if (used_up := failures.budget_error_of(failure)) is not None:
            block.fail(used_up)
        elif time.monotonic() >= deadline or not (block.has_succeeded or failures.may_pass(failure)):
            block.fail(failures.outage_error(failure))
        else:
            delay_s = backoff_delay(delay_s, failures.MAX_DELAY_S, minimum=failures.FIRST_DELAY_S)
            time.sleep(delay_s)
    return None
