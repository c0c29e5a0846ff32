"""A pytest plugin that exposes tests which fail when the event loop stalls. `make stalls` runs it.

During a test, the monotonic clock jumps ahead before random callbacks of asyncio's own loop. The jumps become rarer as
the test goes on, so a long test gets only a few dozen. They take no real time and differ in each run.
Other processes keep the real clock.
"""

import asyncio
import itertools
import random
import threading
import time

import pytest
import uvloop

MAX_JUMP_S = 0.3
RATE = 6  # the n-th callback has a jump with probability RATE / (n + 10)

_monotonic, _run = time.monotonic, asyncio.Handle._run
_uvloop_time = uvloop.Loop.time
_random = random.Random()
_ahead_s = 0.0

time.monotonic = lambda: _monotonic() + _ahead_s  # at import, before any module binds the name
uvloop.Loop.time = lambda loop: _uvloop_time(loop) + _ahead_s  # a blocking client's loop, whose clock must agree


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call():
    callbacks = itertools.count()

    def run_late(handle):
        global _ahead_s
        if threading.current_thread() is threading.main_thread() and _random.random() < RATE / (next(callbacks) + 10):
            _ahead_s += MAX_JUMP_S * _random.uniform(0.4, 1)
        _run(handle)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncio.Handle, "_run", run_late)
        return (yield)
