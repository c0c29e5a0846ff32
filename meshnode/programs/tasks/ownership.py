"""Keeps a call's owner with the threads that it starts, so that their model requests are charged to it.

Python does not pass context variables to a new thread or to an executor. A worker process therefore wraps
`Thread.start` and `ThreadPoolExecutor.submit`. Where the owner still cannot be told, the user is `UNKNOWN_USER`.
"""

from __future__ import annotations

import functools
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from typing import Any

from meshnode.core.task_context import UNKNOWN_USER, Owner, call_owner


class _Call:
    """A call. Contexts that outlive it, such as those of its background tasks, keep its owner."""

    __slots__ = ("__weakref__", "owner")

    def __init__(self, owner: Owner) -> None:
        self.owner = owner


_current: ContextVar[_Call | None] = ContextVar("owned call", default=None)
_running: weakref.WeakSet[_Call] = weakref.WeakSet()
#: The call that started each thread, and its owner for when it has ended.
_starters: weakref.WeakKeyDictionary[threading.Thread, tuple[weakref.ref[_Call], Owner]] = weakref.WeakKeyDictionary()
_lock = threading.Lock()


def begin_call(owner: Owner) -> Callable[[], None]:
    """Register the call that runs in the current context. Return a function that ends it, from any thread."""
    _current.set(call := _Call(owner))
    call_owner.set(owner)
    with _lock:
        _running.add(call)
    return functools.partial(_end_call, weakref.ref(call))


def _end_call(reference: weakref.ref[_Call]) -> None:
    """Stop charging unrelated threads to a call. A timer or uncollected garbage may hold its context for long."""
    call = reference()
    if call is not None:
        with _lock:
            _running.discard(call)


def current_owner() -> Owner | None:
    """Return the owner of the call that runs in this context or started this thread, while that call is running."""
    return None if (call := _call_here()) is None else call.owner


def likely_owner() -> Owner:
    """Return the names that all calls share for which a thread without a running call could be working."""
    with _lock:
        owners = [call.owner for call in _running]
    started_by = [starter[1]] if (starter := _starters.get(threading.current_thread())) else []
    program, run, mark = (_only({one[index] for one in owners or started_by}, "") for index in range(3))
    return program, run, mark, _only({one[3].lower(): one[3] for one in (*owners, *started_by)}.values(), UNKNOWN_USER)


def _only(names: Any, several: str) -> str:
    return several if len(names) > 1 else next(iter(names), "")


def _call_here() -> _Call | None:
    if (call := _current.get()) is not None:
        return call
    return starter[0]() if (starter := _starters.get(threading.current_thread())) else None


@functools.cache
def follow_threads() -> None:
    """Make threads and executor jobs inherit their call. Only for worker processes, whose code is all the app's."""
    start, submit = threading.Thread.start, ThreadPoolExecutor.submit

    @functools.wraps(start)
    def owned_start(self: threading.Thread) -> None:
        if (call := _call_here()) is not None:
            _starters[self] = weakref.ref(call), call.owner
        start(self)

    def owned_submit(self: ThreadPoolExecutor, work: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        call = _call_here()

        def run(*given: Any, **named: Any) -> Any:
            token = _current.set(call)
            try:
                return work(*given, **named)
            finally:
                _current.reset(token)

        return submit(self, work if call is None else run, *args, **kwargs)

    threading.Thread.start = owned_start  # type: ignore[method-assign]
    ThreadPoolExecutor.submit = owned_submit  # type: ignore[method-assign,assignment]
