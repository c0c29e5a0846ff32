"""Process 1 of a container has a second job: every orphan becomes its child, and stays a zombie until it is reaped.

A node can't do that beside its own: whoever waits for all children takes the exit codes that subprocesses' owners wait
for. So if it is process 1 it goes on in a child, and process 1 only reaps and passes signals on, as tini does. Called
before anything else is imported, which keeps it small.
"""

from __future__ import annotations

import contextlib
import os
import signal
from typing import NoReturn

_FROM_TERMINAL = 0x80  # SI_KERNEL, sigaction(2)


def leave_first_process() -> None:
    """Return at once, unless this is process 1: then return in a child of it."""
    if os.getpid() == 1:
        go_on_in_a_child()


def go_on_in_a_child() -> None:
    """Return in a new child; this process reaps until that ends, and ends as it did."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    child = os.fork()
    if child:
        _serve(child)
    signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _serve(child: int) -> NoReturn:
    while True:
        told = signal.sigwaitinfo(signal.valid_signals())
        if told.si_signo == signal.SIGCHLD:
            _reap(child)
        elif told.si_code != _FROM_TERMINAL:  # Ctrl-C reaches the whole foreground by itself
            with contextlib.suppress(ProcessLookupError):
                os.kill(child, told.si_signo)


def _reap(child: int) -> None:
    """All that have ended; with the node itself we end, too."""
    while True:
        try:
            pid, status = os.waitpid(-1, os.WNOHANG)
        except ChildProcessError:
            return
        if pid == 0:
            return
        if pid == child:
            code = os.waitstatus_to_exitcode(status)
            os._exit(code if code >= 0 else 128 - code)
