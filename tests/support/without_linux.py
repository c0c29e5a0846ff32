"""Removes the Linux facilities that macOS lacks from a Python process. Tests install it as `sitecustomize`.

psutil stands in for the native calls of macOS, so it alone can still read /proc.
"""

import ctypes
import errno
import os
import sys
import time


def _is_in_psutil():
    frame = sys._getframe()
    while frame is not None and not frame.f_globals.get("__name__", "").startswith("psutil"):
        frame = frame.f_back
    return frame is not None


def _check(path):
    if isinstance(path, str | os.PathLike) and os.fsdecode(path).startswith(("/proc", "/sys/")) and not _is_in_psutil():
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)


def _checked(function):
    def call(path, *args, **options):
        _check(path)
        return function(path, *args, **options)

    return call


sys.addaudithook(lambda event, args: _check(args[0]) if event in ("open", "os.listdir", "os.scandir") else None)
os.stat, os.readlink = _checked(os.stat), _checked(os.readlink)
for name in ("waitid", "pidfd_open", "fdatasync", "memfd_create", "RWF_DSYNC", "posix_fallocate", "sched_getaffinity"):
    vars(os).pop(name, None)
os.process_cpu_count = os.cpu_count  # as without `sched_getaffinity`
vars(time).pop("CLOCK_BOOTTIME", None)
ctypes.CDLL.prctl = lambda *_: -1
