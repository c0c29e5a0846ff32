"""A thread pool whose jobs can be interrupted.

`Interrupted` is raised at the thread's next bytecode (PyThreadState_SetAsyncExc). A thread blocked in C code sees it
only when the call returns, so callers must check that the job ended.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from queue import SimpleQueue

from meshnode.core.runtime.thread_interrupt import raise_in_thread


class Interrupted(BaseException):
    """Raised in user code on timeout. A BaseException, so that `except Exception` does not catch it."""


class Job:
    """A unit of work for the pool. `thread` is the thread that is running it."""

    __slots__ = ("ended", "interrupted", "thread", "work")

    def __init__(self, work: Callable[[], None], ended: Callable[[], None]) -> None:
        self.work = work
        self.ended = ended
        self.interrupted = False
        self.thread: _Thread | None = None


class Threads:
    """A pool of up to `limit` daemon threads, started on demand.

    `submit(work, ended)` runs `work`, which must not raise, and then always calls `ended` in the same thread.
    """

    def __init__(self, limit: int, name: str) -> None:
        self._limit = limit
        self._name = name
        self._queue: SimpleQueue[Job | None] = SimpleQueue()
        self._lock = threading.Lock()
        self._pid = os.getpid()
        self._made = 0
        self._pending = 0  # jobs submitted and not over; invariant: made >= min(pending, limit)

    def submit(self, work: Callable[[], None], ended: Callable[[], None]) -> Job:
        """Run `work` in a thread soon."""
        job = Job(work, ended)
        with self._lock:
            self._pending += 1
            if self._made < min(self._pending, self._limit):
                self._made += 1
                _Thread(self, f"{self._name}-{self._made}").start()
        self._queue.put(job)
        return job

    def interrupt(self, job: Job) -> None:
        """Raise `Interrupted` in the thread that runs this job; nothing happens if none does."""
        with self._lock:
            if job.thread is not None:
                job.interrupted = True
                raise_in_thread(job.thread, Interrupted)

    def close(self) -> None:
        """Stop the threads after their current jobs."""
        for _ in range(self._made):
            self._queue.put(None)

    def serve(self, thread: _Thread) -> None:
        """Run queued jobs until the pool is closed."""
        job: Job | None = None
        while True:
            try:
                job = self._queue.get()
                if job is None:
                    return
                try:
                    with self._lock:
                        job.thread = thread
                    job.work()
                    if os.getpid() != self._pid:
                        os._exit(0)  # a child forked by user code; it has no loop to report to
                finally:
                    self._end(job, thread)
            except Interrupted:  # the interrupt arrived after the work, or during cleanup
                if job is not None and job.thread is not None:
                    self._end(job, thread)

    def _end(self, job: Job, thread: _Thread) -> None:
        with self._lock:
            if job.interrupted:
                raise_in_thread(thread, None)  # clears any pending interrupt
            job.thread = None
            self._pending -= 1
        job.ended()


class _Thread(threading.Thread):
    def __init__(self, threads: Threads, name: str) -> None:
        super().__init__(name=name, daemon=True)
        self._threads = threads

    def run(self) -> None:
        self._threads.serve(self)
