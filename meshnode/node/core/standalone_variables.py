"""Shared variables without a node: for scripts, and for tests of programs.

    with meshnode.variables_at("redis://localhost/0") as variables:          # a mesh that uses this Redis backend
        variables.set("temperature", 0.3)

    with meshnode.variables_at("memory:", app=app) as variables:             # for tests: no node, nothing persisted
        variables.set("strategy", "thorough")
        assert build_qa()({"question": "Why?"})["steps"] == 3

    async with meshnode.variables_at("memory:") as variables:                # the same for asyncio

Within the block a declared variable's `get()` gives the shared value, as it does in a worker.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Iterator, Mapping
from contextvars import Token
from types import TracebackType
from typing import TYPE_CHECKING, Any

from meshnode.core.config.state_url import StateBackendUrl, read_url
from meshnode.core.logs import log_as_a_library
from meshnode.core.runtime.loop_thread import LoopThread
from meshnode.errors import ConfigError, NoLeader
from meshnode.state.backends.log_backed_state import LogState
from meshnode.state.backends.log_protocol import Log
from meshnode.state.backends.memory import memory_log
from meshnode.state.blocking_api import BlockingVariables
from meshnode.state.variable_declarations import variables_here
from meshnode.state.variables import Variables

if TYPE_CHECKING:
    from meshnode.programs.app import App


def open_backend(url: str) -> LogState:
    """Open the state backend at a URL, connecting lazily. Raises ConfigError."""
    return LogState(_log_at(read_url(url)))


def _log_at(home: StateBackendUrl) -> Log:
    if not home.is_redis:
        return memory_log(home.prefix)
    try:
        from meshnode.integrations.redis_log import open_redis
    except ModuleNotFoundError as error:
        if error.name is None or error.name.partition(".")[0] != "redis":
            raise
        raise ConfigError("the Redis backend needs the redis package; pip install 'meshnode[redis]'") from None
    return open_redis(home)


class VariablesAt:
    """The single-use context manager, sync or async, that `variables_at` returns."""

    def __init__(self, url: str, app: App | None, writer: str, timeout_s: float) -> None:
        # By default, structlog prints tracebacks with all local variables, which would reveal the URL's password.
        log_as_a_library()
        self._state = open_backend(url)
        self._variables = Variables(self._state, app.variables if app is not None else {}, writer)
        self._timeout_s = timeout_s
        self._seen: Token[Mapping[str, Any]] | None = None

    async def __aenter__(self) -> Variables:
        await self._open()
        self._seen = variables_here.set(_Shared(self._variables))
        return self._variables

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._forget()
        await self._close()

    def __enter__(self) -> BlockingVariables:
        self._loop = LoopThread(
            "meshnode variables", subject="this variable store", reopen="call meshnode.variables_at"
        )
        try:
            self._loop.run(self._open())
        except BaseException:
            self._loop.close()
            raise
        self._seen = variables_here.set(_Shared(self._variables))
        return BlockingVariables(self._loop.run, self._variables)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._forget()
        try:
            self._loop.run(self._close())
        finally:
            self._loop.close()

    async def _open(self) -> None:
        try:
            try:
                await self._state.synced(self._timeout_s)
            except NoLeader:
                raise self._state.reason("nothing was read yet, retry") from None
            async with asyncio.timeout(self._timeout_s):
                await self._variables.register_declared()
        except TimeoutError:
            await self._state.close()
            raise self._state.reason("the app's variables are not registered") from None
        except BaseException:
            await self._state.close()
            raise

    async def _close(self) -> None:
        self._state.freshness.lifetime.close()
        await self._state.close()

    def _forget(self) -> None:
        if self._seen is not None:
            with contextlib.suppress(ValueError):  # an async fixture may exit in a different context
                variables_here.reset(self._seen)


class _Shared(Mapping[str, Any]):
    """A live view of the shared variables."""

    def __init__(self, variables: Variables) -> None:
        self._variables = variables

    def __getitem__(self, name: str) -> Any:
        found = self._variables.peek(name, _MISSING)
        if found is _MISSING:
            raise KeyError(name)
        return found

    def __iter__(self) -> Iterator[str]:
        return iter(self._variables.all())

    def __len__(self) -> int:
        return len(self._variables.all())


_MISSING = object()


def variables_at(
    url: str = "memory:", *, app: App | None = None, writer: str | None = None, timeout_s: float = 10.0
) -> VariablesAt:
    """Open shared variables without a node, for `with` or `async with`.

    Args:
        url: "memory:" (this process only) or "redis://HOST:6379/0".
        app: registers its declared variables.
        writer: the author recorded for changes; defaults to host:pid.
        timeout_s: how long to wait for the backend.

    Raises:
        ConfigError: the URL is invalid.
        NoLeader: the backend is unreachable for `timeout_s`.

    Examples:
        >>> with meshnode.variables_at("memory:") as variables:
        ...     _ = variables.register("retries", int, 3)
        ...     variables.get("retries")
        3
    """
    return VariablesAt(url, app, writer or f"{os.uname().nodename.split('.')[0]}:{os.getpid()}", timeout_s)
