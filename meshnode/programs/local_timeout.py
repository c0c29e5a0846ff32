"""Enforces a program's declared timeout when it runs in the calling process."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextvars import copy_context

from meshnode.core.runtime.thread_interrupt import raise_in_thread
from meshnode.programs.app import App
from meshnode.programs.tasks.timeouts import UNDECLARED, run_timeout_error


class _Abandoned(SystemExit):
    """Raised in an abandoned program. A SystemExit, so that its thread exits silently."""


def run_in_time[T](app: App | None, program: str, run: Callable[[], T]) -> T:
    """Call `run()`, in a separate thread if the program has a timeout. Raises MeshTimeout."""
    declared = UNDECLARED if app is None else app.time_limits.get(program, UNDECLARED)
    if declared.timeout_s is None:
        return run()
    outcome: Future[T] = Future()
    context = copy_context()

    def work() -> None:
        try:
            outcome.set_result(context.run(run))
        except BaseException as error:  # includes SystemExit; re-raised in the caller's thread
            outcome.set_exception(error)

    thread = threading.Thread(target=work, name=f"program {program}", daemon=True)
    thread.start()
    try:
        return outcome.result(declared.timeout_s)
    except BaseException as error:
        if not outcome.done():  # timed out, or Ctrl-C
            raise_in_thread(thread, _Abandoned)
            if isinstance(error, TimeoutError):
                raise run_timeout_error(program, declared.timeout_s, declared) from None
        raise


async def await_in_time[T](app: App | None, program: str, run: Awaitable[T]) -> T:
    """Await `run` within the program's timeout. Raises MeshTimeout."""
    declared = UNDECLARED if app is None else app.time_limits.get(program, UNDECLARED)
    limit = asyncio.timeout(declared.timeout_s)
    try:
        async with limit:
            return await run
    except TimeoutError:
        if not limit.expired() or declared.timeout_s is None:
            raise
        raise run_timeout_error(program, declared.timeout_s, declared) from None
