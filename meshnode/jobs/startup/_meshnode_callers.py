"""Labels each request to the job's gateway with its caller, so that equal requests replay exactly.

The order in which equal requests arrive differs between attempts, so it cannot say which response is whose.

    x-meshnode-caller: /3           the fourth call submitted to a thread pool; likewise for asyncio tasks and processes
    x-meshnode-caller: cache 7 0    the first request after a miss in DSPy's cache, with rollout_id 7. Concurrent misses
                                    share a response, so it does not matter which of them fills the cache.

A label only chooses among equal requests. Those without one are matched in order of arrival.
"""

from __future__ import annotations

import contextvars
import itertools
import os
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from _meshnode_hooks import patch_dspy, wrap  # type: ignore[import-not-found] # top-level in a job
from _meshnode_notes import note  # type: ignore[import-not-found] # top-level in a job

HEADER = "x-meshnode-caller"


class _Miss:
    """A request that DSPy will cache. It may take several HTTP requests, for retries or several completions."""

    def __init__(self, request: dict[str, Any]) -> None:
        self.request = request
        self.sent = itertools.count()


class Caller:
    """A thread, pool call or task, with a name that is the same in every attempt."""

    def __init__(self, name: str, miss: _Miss | None = None) -> None:
        self.name = name
        self.miss = miss
        self.tasks: dict[str, int] = {}  # the number started, by coroutine name


_current: contextvars.ContextVar[Caller] = contextvars.ContextVar("meshnode_caller")
_threads = threading.local()
_cache_keys: set[str] = set()  # those that this process has looked up


def current() -> Caller:
    """Return the running caller."""
    caller = _current.get(None)
    if caller is None or caller is getattr(_threads, "submitter", None):
        caller = getattr(_threads, "caller", None)
    if caller is None:
        thread = threading.current_thread()
        caller = _threads.caller = Caller("" if thread is threading.main_thread() else thread.name)
    return caller


def _is_in_to_thread() -> bool:
    """Return whether `asyncio.to_thread` is submitting. Its call continues a task, which waits for it."""
    frame: Any = sys._getframe()
    for _ in range(10):
        if frame is None or frame.f_globals.get("__name__") == "asyncio.threads":
            return frame is not None
        frame = frame.f_back
    return False


def _submit(submit: Callable[..., Any], pool: Any, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    if isinstance(pool, getattr(sys.modules.get("concurrent.futures.interpreter"), "InterpreterPoolExecutor", ())):
        return submit(pool, function, *args, **kwargs)  # a closure cannot cross to another interpreter
    number = next(vars(pool).setdefault("_meshnode_calls", itertools.count()))
    # A call may run in a copy of its task's context. It is still a caller of its own, since it has siblings.
    parent, task = current(), None if _is_in_to_thread() else _current.get(None)
    caller = Caller(f"{parent.name}/{number}", parent.miss if parent is task else None)

    def run() -> Any:
        _threads.caller, _threads.submitter = caller, task
        return function(*args, **kwargs)

    return submit(pool, run)


def _create_task(create_task: Callable[..., Any], loop: Any, coro: Any, **options: Any) -> Any:
    parent, kind = current(), getattr(coro, "__name__", "")
    parent.tasks[kind] = parent.tasks.get(kind, 0) + 1
    token = _current.set(Caller(f"{parent.name[-200:]}/{kind}{parent.tasks[kind]}", parent.miss))
    try:
        return create_task(loop, coro, **options)
    finally:
        _current.reset(token)


def _cache_get(get: Callable[..., Any], cache: Any, request: Any, *args: Any, **kwargs: Any) -> Any:
    found, caller = get(cache, request, *args, **kwargs), current()
    is_enabled = getattr(cache, "enable_memory_cache", False) or getattr(cache, "enable_disk_cache", False)
    if found is not None or not is_enabled or not isinstance(request, dict):
        caller.miss = None
    elif caller.miss is None or caller.miss.request != request:  # a repeated miss follows a failure
        caller.miss = _Miss(request)
    if getattr(cache, "enable_disk_cache", False):
        with suppress(Exception):  # DSPy does not cache a request for which it cannot make a key
            key = cache.cache_key(request, *args, **kwargs)
            if found is not None and key not in _cache_keys:
                note("cache hit")
            _cache_keys.add(key)
    return found


def _cache_put(put: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    current().miss = None
    return put(*args, **kwargs)


def labels(body: bytes) -> dict[str, str]:
    """Return the headers to add to a model request with this body."""
    del body
    caller = current()
    if caller.miss is None:
        label = f"{os.environ.get('_MESHNODE_JOB_PROCESS', '')}:{caller.name}"
    else:
        label = f"cache {caller.miss.request.get('rollout_id')} {next(caller.miss.sent)}"
    return {HEADER: label.encode("unicode_escape").decode().strip()}


def install() -> None:
    """Track callers."""
    wrap("concurrent.futures.thread", "ThreadPoolExecutor.submit", _submit)
    wrap("asyncio.base_events", "BaseEventLoop.create_task", _create_task)
    patch_dspy("JOB_CACHE")
