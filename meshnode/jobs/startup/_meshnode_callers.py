"""Labels each request to the job's gateway with its caller, so that equal requests replay exactly.

The order in which equal requests arrive differs between attempts, so it cannot say which response is whose.

    x-meshnode-caller: /3           the fourth call submitted to a thread pool; likewise for asyncio tasks and processes
    x-meshnode-caller: cache 7 0    the first request after a miss in DSPy's cache, with rollout_id 7. Concurrent misses
                                    share a response, so it does not matter which of them fills the cache.

A request without the header is matched in order of arrival.
"""

from __future__ import annotations

import contextvars
import itertools
import os
import threading
from collections.abc import Callable
from typing import Any

from _meshnode_hooks import wrap  # type: ignore[import-not-found] # top-level in a job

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


def current() -> Caller:
    """Return the running caller."""
    caller = _current.get(None) or getattr(_threads, "caller", None)
    if caller is None:
        thread = threading.current_thread()
        caller = _threads.caller = Caller("" if thread is threading.main_thread() else thread.name)
    return caller


def _submit(submit: Callable[..., Any], pool: Any, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    number = next(vars(pool).setdefault("_meshnode_calls", itertools.count()))
    caller = Caller(f"{current().name}/{number}")

    def run() -> Any:
        # Not a context variable: `asyncio.to_thread` brings its task's context, whose caller must prevail.
        _threads.caller = caller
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
    return found


def _cache_put(put: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    current().miss = None
    return put(*args, **kwargs)


def _label(host: str, port: int | None) -> str | None:
    """Return the header's value for a request to the gateway."""
    if os.environ.get("_MESHNODE_MODELS_BASE") != f"http://{host}:{port}/v1":
        return None
    caller = current()
    if caller.miss is None:
        label = f"{os.environ.get('_MESHNODE_JOB_PROCESS', '')}:{caller.name}"
    else:
        label = f"cache {caller.miss.request.get('rollout_id')} {next(caller.miss.sent)}"
    return label.encode("unicode_escape").decode().strip()


def _httpx_send(send: Callable[..., Any], client: Any, request: Any, **options: Any) -> Any:
    label = _label(request.url.host, request.url.port)
    if label is not None:
        request.headers[HEADER] = label
    return send(client, request, **options)


def _dspy_request_head(build: Callable[..., Any], *args: Any, **parts: Any) -> Any:
    label = _label(parts.get("host", ""), parts.get("port"))
    if label is not None and isinstance(parts.get("headers"), list):
        parts["headers"] = [*parts["headers"], (HEADER, label)]
    return build(*args, **parts)


def _putrequest(putrequest: Callable[..., Any], connection: Any, *args: Any, **kwargs: Any) -> None:
    putrequest(connection, *args, **kwargs)
    label = _label(connection.host, connection.port)
    if label is not None:
        connection.putheader(HEADER, label)


def install() -> None:
    """Track callers, and label the requests of the usual HTTP clients."""
    wrap("concurrent.futures.thread", "ThreadPoolExecutor.submit", _submit)
    wrap("asyncio.base_events", "BaseEventLoop.create_task", _create_task)
    wrap("dspy.clients.cache", "Cache.get", _cache_get)
    wrap("dspy.clients.cache", "Cache.put", _cache_put)
    wrap("dspy._vendor.lm15.transports._http11", "build_request_head", _dspy_request_head)
    wrap("http.client", "HTTPConnection.putrequest", _putrequest)
    for package in ("httpx", "httpx2"):
        for client in ("Client", "AsyncClient"):
            wrap(package, f"{client}.send", _httpx_send)
