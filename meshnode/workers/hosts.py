"""The interface between pool and workers, and its thread-based implementation.

`ThreadHost` serves clients and apps that no other process can load, such as a notebook's. It can only abandon a hung
run, and a crash takes down the whole process.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import threading
from collections.abc import Callable
from typing import Protocol, TypeAlias

from meshnode.programs.app import App
from meshnode.workers.process_stats import WorkerProcessStats
from meshnode.workers.protocol import FromWorker, Ready, Stop, ToWorker
from meshnode.workers.runner import Runner

Received: TypeAlias = Callable[[str, list[FromWorker]], None]  # (worker, messages), on the pool's loop
Exited: TypeAlias = Callable[[str, str], None]  # (worker, how it ended), on the pool's loop


class Worker(Protocol):
    """The pool's handle to a worker."""

    name: str

    @property
    def pid(self) -> int | None:
        """The worker's process id, if it runs in a separate process."""
        ...

    def send(self, message: ToWorker) -> None:
        """Queue a message without blocking. Messages of one tick are batched in order."""
        ...

    def interrupt(self) -> None:
        """Try to interrupt a timed-out job that blocks the worker's event loop."""
        ...

    def kill(self) -> None:
        """Kill the worker and its descendants; `exited` follows."""
        ...

    def read_stats(self) -> WorkerProcessStats | None:
        """Return the worker's process statistics."""
        ...


class Host(Protocol):
    """A worker factory. Each worker first sends `Ready` or `Failed`."""

    def open(self, received: Received, exited: Exited) -> None:
        """Register the pool's callbacks. Called once, on the pool's loop."""
        ...

    def launch(self, name: str, threads: int) -> Worker:
        """Start a worker with an unused `name`. Raises OSError if the system cannot start one now."""
        ...

    def close(self) -> None:
        """Release all resources, killing any remaining workers."""
        ...


class ThreadHost:
    """Runs workers as threads of this process, each with its own event loop."""

    def __init__(self, app: App) -> None:
        self._app = app
        self._workers: dict[str, ThreadWorker] = {}

    def open(self, received: Received, exited: Exited) -> None:
        """Register the pool's callbacks."""
        self._received = received
        self._exited = exited

    def launch(self, name: str, threads: int) -> ThreadWorker:
        """Start a thread with a loop and a runner."""
        worker = self._workers[name] = ThreadWorker(self._app, name, threads, self._received, self._end)
        return worker

    def close(self) -> None:
        """Abandon all worker threads."""
        for worker in list(self._workers.values()):
            worker.kill()

    def _end(self, name: str, how: str) -> None:
        self._workers.pop(name, None)
        self._exited(name, how)


class ThreadWorker:
    """A runner with its own thread and event loop. Messages cross by `call_soon_threadsafe`, batched per tick."""

    pid: int | None = None

    def __init__(self, app: App, name: str, threads: int, received: Received, exited: Exited) -> None:
        self.name = name
        self._received = received
        self._exited = exited
        self._pool_loop = asyncio.get_running_loop()
        self._loop = asyncio.new_event_loop()
        self._out: list[ToWorker] = []  # to the runner; touched on the pool's loop only
        self._in: list[FromWorker] = []  # from the runner; touched on the runner's loop only
        self._ended = False
        ready = Ready(sorted(app.offered), sorted(app.tools), ecosystems=list(app.ecosystems.values()))
        thread = threading.Thread(target=self._serve, args=(app, threads, ready), name=f"worker-{name}", daemon=True)
        try:
            thread.start()
        except RuntimeError as error:
            self._loop.close()
            raise OSError(errno.EAGAIN, str(error)) from None

    def send(self, message: ToWorker) -> None:
        """Hand a message to the runner."""
        self._out.append(message)
        if len(self._out) == 1:
            self._pool_loop.call_soon(self._flush)

    def interrupt(self) -> None:
        """Do nothing: signals reach only the main thread."""

    def kill(self) -> None:
        """Abandon the thread and ignore its further messages. It exits when its work does."""
        if not self._ended:
            self._ended = True
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._pool_loop.call_soon(self._exited, self.name, "left")

    def read_stats(self) -> WorkerProcessStats | None:
        """Return None: a thread has no process statistics."""
        return None

    def _flush(self) -> None:
        messages, self._out = self._out, []
        if any(isinstance(message, Stop) for message in messages):
            self.kill()
        elif not self._ended:
            self._loop.call_soon_threadsafe(self._take, messages)

    def _serve(self, app: App, threads: int, ready: Ready) -> None:
        loop = self._loop
        asyncio.set_event_loop(loop)
        self._runner = Runner(app, self.name, threads, self._reply, loop)
        self._reply(ready)
        while not self._ended:
            # Programs may stop this loop, or raise SystemExit in a task of their own, which ends it as well.
            with contextlib.suppress(BaseException):
                loop.run_forever()
        self._runner.close()
        # A coroutine that ignores cancellation keeps its loop and this thread alive until the process exits.
        loop.run_until_complete(_ended(asyncio.all_tasks(loop)))
        loop.close()

    def _take(self, messages: list[ToWorker]) -> None:
        for message in messages:
            self._runner.handle(message)

    def _reply(self, message: FromWorker) -> None:
        self._in.append(message)
        if len(self._in) == 1:
            self._loop.call_soon(self._flush_replies)

    def _flush_replies(self) -> None:
        messages, self._in = self._in, []
        if not self._pool_loop.is_closed():
            self._pool_loop.call_soon_threadsafe(self._deliver, messages)

    def _deliver(self, messages: list[FromWorker]) -> None:
        if not self._ended:
            self._received(self.name, messages)


async def _ended(tasks: set[asyncio.Task[None]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
