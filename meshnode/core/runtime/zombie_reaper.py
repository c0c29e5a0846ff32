"""Reaps orphaned processes when the node is PID 1 in a container.

The node cannot reap them itself, because waiting for any child would steal the exit codes of its subprocesses. So it
continues in a child, and PID 1 only reaps and forwards signals, as tini does. This runs before other imports to keep
PID 1 small.
"""

from __future__ import annotations

import contextlib
import os
import signal
from typing import NoReturn

_FROM_TERMINAL = 0x80  # SI_KERNEL, sigaction(2)


def fork_if_init() -> None:
    """Continue in a child process if this is PID 1."""
    if os.getpid() == 1:
        continue_in_child()


def continue_in_child() -> None:
    """Fork and return in the child. The parent reaps until the child exits, then exits with its status."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    child = os.fork()
    if child:
        _serve(child)
    signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _serve(child: int) -> NoReturn:
    while True:
        info = signal.sigwaitinfo(signal.valid_signals())
        if info.si_signo == signal.SIGCHLD:
            _reap(child)
        elif info.si_code != _FROM_TERMINAL:  # Ctrl-C already reaches the whole foreground group
            with contextlib.suppress(ProcessLookupError):
                os.kill(child, info.si_signo)


def _reap(child: int) -> None:
    """Reap all exited children, and exit if the node is among them."""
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
