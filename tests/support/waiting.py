"""Polling helpers, so that tests need no fixed sleeps."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import psutil

# Both are reached on failure only.
TURNS_S = 90.0  # timeout for in-process conditions
PROCESSES_S = 200.0  # timeout for subprocesses on a busy machine


class NotYet(AssertionError):
    """Raised by a condition that cannot be evaluated yet."""


async def until(
    condition: Callable[[], Any], what: str = "a condition", within_s: float = TURNS_S, *, every_s: float = 0.002
) -> Any:
    """Wait until `condition()` is true and return its value; fail naming what was waited for."""
    started = time.monotonic()
    while True:
        with contextlib.suppress(NotYet):
            if value := condition():
                return value
        await asyncio.sleep(_pause(started, what, within_s, every_s))


def wait_until(condition: Callable[[], Any], what: str = "a condition", within_s: float = PROCESSES_S) -> Any:
    """As `until`, for blocking code."""
    started = time.monotonic()
    while True:
        with contextlib.suppress(NotYet):
            if value := condition():
                return value
        time.sleep(_pause(started, what, within_s, 0.01))


def has_ended(pid: int) -> bool:
    """Return whether a process is gone or a zombie. Wait for this: its pipes close a moment earlier."""
    try:
        return bool(psutil.Process(pid).status() == psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return True


def have_voters(statuses: Iterable[Mapping[str, Any]], count: int) -> bool:
    """Return whether these node statuses agree on a leader and `count` voters, so that a minority may now fail.

    The count alone is not enough: during joint consensus the previous voters, often just the founder, are still needed.
    Earlier releases do not report it.
    """
    views = {(one["leader"], len(one["voters"]), bool(one.get("log", {}).get("joint_consensus"))) for one in statuses}
    return len(views) == 1 and all(leader and voters == count and not joint for leader, voters, joint in views)


def _pause(started: float, description: str, within_s: float, least_s: float) -> float:
    """Return the next polling delay. It backs off because polling takes CPU from the code under test."""
    waited = time.monotonic() - started
    if waited > within_s:
        raise AssertionError(f"waited {within_s:.0f} s for {description}")
    return min(0.1, least_s + waited / 20)
