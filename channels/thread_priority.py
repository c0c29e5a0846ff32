"""Scheduler hints that favor urgent channels when there are more busy threads than cores.

On a busy machine, a waking thread waits about 3 ms for the running thread's time slice to end. Linux 6.12+ lets a
thread request a shorter slice, which gets it scheduled sooner without giving it more CPU time. Urgent I/O threads and
the event loop request short slices, and bulk I/O threads lower their priority. This needs no privileges and has no
effect on other systems.
"""

from __future__ import annotations

import ctypes
import os
import platform
import struct
import sys
from contextlib import suppress

#: Time slice of the event loop thread. Urgent I/O threads have shorter ones, so they run first.
LOOP_SLICE_S = 0.0003
#: The number of the system call sched_setattr.
_SETATTR = {"x86_64": 314, "aarch64": 274}.get(platform.machine())
#: struct sched_attr: size, policy, flags, nice, priority, runtime, deadline, period.
_ATTRIBUTES = struct.Struct("=IIQiIQQQ")


def threads() -> frozenset[int]:
    """Return this process's thread ids; empty on platforms other than Linux."""
    try:
        return frozenset(map(int, os.listdir("/proc/self/task")))
    except OSError:
        return frozenset()


def is_io_thread(thread: int) -> bool:
    """Whether a thread is a ZeroMQ I/O thread. It is recognized by a name that it sets shortly after starting."""
    try:
        with open(f"/proc/self/task/{thread}/comm") as comm:
            return comm.read().startswith("ZMQbg/IO")
    except OSError:
        return False  # the thread has exited


def lower_priority(thread: int, nice: int) -> None:
    """Increase a thread's niceness by `nice`."""
    with suppress(OSError):  # best effort: a container may forbid it
        os.setpriority(os.PRIO_PROCESS, thread, os.getpriority(os.PRIO_PROCESS, thread) + nice)


def set_time_slice(thread: int, slice_s: float) -> None:
    """Request a time slice for a thread (0: the calling thread). A slice of 0.0 restores the default."""
    with suppress(OSError):
        if sys.platform == "linux" and _SETATTR is not None and os.sched_getscheduler(thread) == os.SCHED_OTHER:
            nice = os.getpriority(os.PRIO_PROCESS, thread)
            attributes = _ATTRIBUTES.pack(_ATTRIBUTES.size, os.SCHED_OTHER, 0, nice, 0, int(slice_s * 1e9), 0, 0)
            ctypes.CDLL(None).syscall(_SETATTR, thread, ctypes.create_string_buffer(attributes), 0)  # best effort
