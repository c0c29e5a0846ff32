"""A pytest plugin that lets waiting tests overlap busy ones, without overloading a slow machine.

`ALWAYS_RUNNING` tests may run at any time. Each further worker starts its next test only while the CPU has room. So the
number of concurrent tests follows the machine's speed and their load, and nodes keep their real deadlines.
"""

import fcntl
import tempfile
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from pathlib import Path

import psutil
import pytest

ALWAYS_RUNNING = 3
BUSY_PERCENT = 80
SAMPLE_S = 0.3


def take_seat(folder, stack):
    """Hold one of the guaranteed seats until `stack` closes. Return whether one was free."""
    for number in range(ALWAYS_RUNNING):
        seat = stack.enter_context((folder / f"seat-{number}").open("w"))
        with suppress(BlockingIOError):
            fcntl.lockf(seat, fcntl.LOCK_EX | fcntl.LOCK_NB)  # unlike with flock, a forked child does not keep it
            return True
    return False


def has_room(folder):
    """Measure the CPU. One worker does so at a time, so that the next one sees the load that this one adds."""
    with (folder / "turn").open("w") as turn:
        fcntl.lockf(turn, fcntl.LOCK_EX)
        return psutil.cpu_percent(SAMPLE_S) < BUSY_PERCENT


@contextmanager
def admitted(folder):
    """Wait for a seat, or for room on the CPU."""
    while True:
        with ExitStack() as stack:
            if take_seat(folder, stack) or has_room(folder):
                yield
                return


@cache
def _folder():
    return tempfile.TemporaryDirectory(prefix="mn-", ignore_cleanup_errors=True)


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node):
    """Tell a worker the folder of the locks."""
    node.workerinput["seats"] = _folder().name


@pytest.hookimpl(wrapper=True, tryfirst=True)  # so that the wait is no part of the test's timeout
def pytest_runtest_protocol(item):
    if not hasattr(item.config, "workerinput"):
        return (yield)
    with admitted(Path(item.config.workerinput["seats"])):
        return (yield)
