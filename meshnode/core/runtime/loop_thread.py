"""An event loop on a thread of its own, on which blocking code runs coroutines."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from typing import Any, Protocol

from meshnode.errors import Closed, InvalidInput

GRACE_S = 5.0  # for cancelled calls to finish at close


class Runner(Protocol):
    """Runs a coroutine on the node's loop and waits for it."""

    def __call__[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run the coroutine and return its result or raise its exception."""
        ...


async def call_now[T](function: Callable[[], T]) -> T:
    """Wrap a plain function for a `Runner`."""
    return function()


def _run_loop(new_loop: Callable[[], asyncio.AbstractEventLoop], created: Future[asyncio.AbstractEventLoop]) -> None:
    try:
        loop = new_loop()  # here, because gevent's selector works only on the thread that created it
    except Exception as error:
        created.set_exception(error)
    else:
        created.set_result(loop)
        loop.run_forever()


class LoopThread:
    """Runs coroutines for any thread. A call that `close` overtakes raises Closed; none hangs.

    name: the thread's name. subject, reopen: for messages such as "this mesh is closed; connect again".
    """

    def __init__(
        self,
        name: str,
        *,
        subject: str,
        reopen: str,
        new_loop: Callable[[], asyncio.AbstractEventLoop] = asyncio.new_event_loop,
    ) -> None:
        self._subject = subject
        self._reopen = reopen
        self._pid = os.getpid()
        self.is_closed = False
        self._is_cancelling = False
        self._submitted: dict[Future[Any], tuple[Coroutine[Any, Any, Any], ...]] = {}
        self._running: set[asyncio.Task[Any]] = set()
        created: Future[asyncio.AbstractEventLoop] = Future()
        self.thread = threading.Thread(target=_run_loop, args=(new_loop, created), name=name, daemon=True)
        self.thread.start()
        self._loop = created.result()

    @property
    def is_inherited(self) -> bool:
        """Whether this process is a forked child, which has the object but not the thread."""
        return os.getpid() != self._pid

    def submit[T](self, work: Coroutine[Any, Any, T]) -> Future[T]:
        """Schedule a coroutine in the caller's context. Raises Closed."""
        if self.is_closed:
            work.close()
            raise self._closed_error()
        if self.is_inherited:
            work.close()
            raise Closed(
                f"{self._subject} belongs to the parent process, and a forked child can't use it; "
                f"{self._reopen} in the child"
            )
        tracked = self._track(work)
        try:
            future = asyncio.run_coroutine_threadsafe(tracked, self._loop)
        except RuntimeError:  # closed since the check above
            tracked.close()
            work.close()
            raise self._closed_error() from None
        self._submitted[future] = tracked, work
        future.add_done_callback(lambda _: self._submitted.pop(future, None))
        if self._loop.is_closed():
            self._fail_submitted()
        return future

    def run[T](self, work: Coroutine[Any, Any, T], timeout_s: float | None = None) -> T:
        """Run a coroutine and wait for its result. Ctrl-C or TimeoutError cancels it."""
        if threading.current_thread() is self.thread:
            work.close()
            raise self.deadlock_error()
        future = self.submit(work)
        try:
            return future.result(timeout_s)
        except BaseException:
            future.cancel()
            raise

    def close(self, *last: Awaitable[None]) -> None:
        """Refuse new calls, await `last` even if the caller is interrupted, and stop the thread."""
        self.is_closed = True
        asyncio.run_coroutine_threadsafe(self._stop(*last), self._loop)
        self.thread.join()
        self._loop.close()
        self._fail_submitted()

    async def _track[T](self, work: Coroutine[Any, Any, T]) -> T:
        task = asyncio.current_task()
        assert task is not None, "a submitted coroutine must run in a task"
        self._running.add(task)
        try:
            return await work
        except asyncio.CancelledError:
            if self._is_cancelling:
                raise self._overtaken_error() from None
            raise
        finally:
            self._running.discard(task)

    async def _stop(self, *last: Awaitable[None]) -> None:
        """Stop the loop after `last` and all cancelled tasks have finished.

        Closing the loop during a node's start or stop could hang beyond the reach of Ctrl-C.
        """
        cancelled = [task for task in asyncio.all_tasks() if task.cancelling()]
        await asyncio.gather(*cancelled, *last, return_exceptions=True)
        self._is_cancelling = True
        late = list(self._running)
        for task in late:
            task.cancel()
        if late:
            await asyncio.wait(late, timeout=GRACE_S)
        asyncio.get_running_loop().stop()

    def _fail_submitted(self) -> None:
        """Fail the calls that were submitted after the loop stopped."""
        for future, coroutines in list(self._submitted.items()):
            with suppress(InvalidStateError):
                future.set_exception(self._overtaken_error())
            for coroutine in coroutines:
                with suppress(RuntimeError):  # the coroutine refused to close
                    coroutine.close()

    def deadlock_error(self) -> InvalidInput:
        """Return the error for a blocking call on the loop's own thread."""
        return InvalidInput(f"a callback on the event loop of {self._subject} cannot wait for it; use another thread")

    def _closed_error(self) -> Closed:
        return Closed(f"{self._subject} is closed; {self._reopen} again")

    def _overtaken_error(self) -> Closed:
        return Closed(f"{self._subject} was closed before the call completed; {self._reopen} again")
