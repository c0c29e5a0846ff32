"""The timer that limits how long a request waits for its model server."""

from __future__ import annotations

import asyncio
import math
from contextvars import ContextVar
from types import TracebackType
from typing import Any

from meshnode.errors import MeshTimeout


class StreamTimer:
    """A context manager that raises MeshTimeout if the server is silent for too long, or after `total_s`.

    Unlike `asyncio.timeout`, it is entered and restarted without scheduling a loop timer, which would be too slow for
    each chunk, so call `close` at the end. Uses may nest within one task. is_thinking: whether `first_token_s` applies
    rather than `gap_s`; set it before `restart`.
    """

    __slots__ = (
        "_cancelling", "_deadline", "_depth", "_due", "_expired", "_first_token_s", "_gap_s", "_handle", "_handle_due",
        "_is_queued", "_loop", "_task", "_total_s", "has_started", "is_thinking",
    )  # fmt: skip

    def __init__(self, first_token_s: float, gap_s: float, total_s: float) -> None:
        self._loop = asyncio.get_running_loop()
        self._first_token_s = first_token_s
        self._gap_s = gap_s
        self._total_s = total_s
        self._deadline = self._loop.time() + total_s
        self._task: asyncio.Task[Any] | None = None
        self._handle: asyncio.TimerHandle | None = None
        self._handle_due = math.inf
        self._depth = 0
        self._expired = self._is_queued = False
        self.is_thinking = True
        self.has_started = False  # whether the response has been returned to the caller

    def restart(self) -> None:
        """Restart the silence limit. Call it for all received bytes, even if translation drops them."""
        self._due = self._loop.time() + (self._first_token_s if self.is_thinking else self._gap_s)
        if self._handle is None or self._due < self._handle_due:
            self._schedule()

    def set_queued(self, is_queued: bool) -> None:
        """Suspend the limits while the request may be in the server's own queue. They start over once it is not."""
        if self._is_queued and not is_queued:
            self._deadline = self._loop.time() + self._total_s
            self.restart()
        self._is_queued = is_queued

    def close(self) -> None:
        """Cancel the loop timer."""
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None

    def __enter__(self) -> None:
        if not self._depth:
            self._task = task = asyncio.current_task()
            assert task is not None
            self._cancelling = task.cancelling()
            self.restart()
        self._depth += 1

    def __exit__(self, kind: type[BaseException] | None, _: BaseException | None, __: TracebackType | None) -> None:
        self._depth -= 1
        if self._depth:
            return
        task, self._task = self._task, None
        if self._expired and task is not None:
            self._expired = False
            if task.uncancel() <= self._cancelling and kind is asyncio.CancelledError:
                raise MeshTimeout(f"the model server {self._describe()}") from None

    def _schedule(self) -> None:
        self.close()
        self._handle_due = min(self._due, self._deadline)
        self._handle = self._loop.call_at(self._handle_due, self._on_timer)

    def _on_timer(self) -> None:
        self._handle = None
        if self._task is None or self._expired or self._is_queued:
            return  # nobody is waiting for the server, or it is working on other requests
        if min(self._due, self._deadline) > self._handle_due:
            self._schedule()
        else:
            self._expired = True
            self._task.cancel()

    def _describe(self) -> str:
        silence_s = self._first_token_s if self.is_thinking else self._gap_s
        is_total = self._due > self._deadline
        if self.has_started:
            problem = "exceeded the request timeout" if is_total else f"sent nothing for {silence_s:g} s"
            return f"{problem}, in the middle of its response"
        if self._first_token_s == math.inf:
            return f"did not respond within {self._total_s:g} s"
        return f"did not start responding within {self._total_s if is_total else silence_s:g} s"


#: The timer of the request being sent.
current_timer: ContextVar[StreamTimer | None] = ContextVar("stream_timer", default=None)
