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
from typing import Any

import dspy

from meshnode.core.backoff import backoff_delay
from meshnode.core.task_context import paying_user, run_user
from meshnode.errors import MeshError, MeshTimeout
from meshnode.evaluation import failures
from meshnode.integrations.dspy_provider import is_connected
from meshnode.programs.tasks.result import TaskError
from meshnode.recovery import Category, Reason

_SETTING = "_mesh_attempt"  # takes an example's `_Attempt` to DSPy's threads; the "_" prefix keeps it local


@dataclass
class _Attempt:
    """One run of an example.

    failure: that of a model request, unless the program is to blame. open_requests: when each of those began.
    """

    failure: TaskError | None = None
    began_at: float = field(default_factory=time.monotonic)
    open_requests: list[float] = field(default_factory=list)

    def failure_behind(self, error: Exception) -> TaskError | None:
        """Describe the example's exception, unless the program is to blame. See `TaskRequests.timeout_cause`."""
        halfway = (self.began_at + time.monotonic()) / 2
        if isinstance(error, MeshTimeout) and min(self.open_requests, default=halfway) < halfway:
            return TaskError.from_exception(error)
        return self.failure or failure_of(error)


@dataclass
class Block:
    """A session, a search or a single evaluation. error: why an evaluation in it has no score."""

    session: Block | None
    is_session: bool = False
    error: MeshError | None = None

    def fail(self, error: MeshError) -> None:
        """End the block's evaluations."""
        self.error = error
        if self.session is not None:
            self.session.error = error


_block: ContextVar[Block | None] = ContextVar("guarded block", default=None)


@contextmanager
def guarded(*, is_session: bool = False) -> Iterator[Block]:
    """Guard all of DSPy's parallel work in a block, and charge it to the user. A search raises even a caught error."""
    outer = _block.get()
    outer_user = run_user.get()
    block = Block(None, is_session=True) if is_session else _search_block()
    _block.set(block)
    run_user.set(paying_user())
    try:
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
    return failure if failures.budget_error_of(failure) or failures.is_infrastructure_failure(failure) else None


def _compile(original: Callable[..., Any], *args: Any, **options: Any) -> Any:
    with guarded() if is_connected() else nullcontext():
        return original(*args, **options)


def _execute(original: Callable[..., Any], executor: Any, function: Callable[[Any], Any], data: Any) -> Any:
    if _block.get() is None and not (executor.compare_results and is_connected()):  # only `dspy.Evaluate` compares
        return original(executor, function, data)
    block = _search_block()
    results = original(executor, _Examples(function, block).run, data)
    if block.error is not None:
        raise block.error
    return results


class _Examples:
    """Runs the examples of one evaluation, from several threads."""

    def __init__(self, function: Callable[[Any], Any], block: Block) -> None:
        self._function = function
        self._block = block
        self._user = paying_user()
        self._has_succeeded = False

    def run(self, example: Any) -> Any:
        """Return an example's result, or None if the evaluation has no score."""
        deadline = None
        delay_s = 0.0
        while self._block.error is None:
            began_at = time.monotonic()
            result, failure = self._attempt(example)
            if failure is None:
                self._has_succeeded = True
                return result
            if deadline is None:
                has_waited = failures.category_of_error(failure) is Category.BUSY  # in the gateway
                deadline = (began_at if has_waited else time.monotonic()) + failures.OUTAGE_WAIT_S
            if (used_up := failures.budget_error_of(failure)) is not None:
                self._block.fail(used_up)
            elif time.monotonic() >= deadline or not (self._has_succeeded or failures.may_pass(failure)):
                self._block.fail(failures.outage_error(failure))
            else:
                delay_s = backoff_delay(delay_s, failures.MAX_DELAY_S, minimum=failures.FIRST_DELAY_S)
                time.sleep(delay_s)
        return None

    def _attempt(self, example: Any) -> tuple[Any, TaskError | None]:
        attempt = _Attempt()
        token = run_user.set(self._user)
        try:
            with dspy.context(**{_SETTING: attempt}):
                return self._function(example), attempt.failure
        except Exception as error:
            if (failure := attempt.failure_behind(error)) is None:
                raise
            return None, failure
        finally:
            run_user.reset(token)
