"""Runs a command as if its user had started it: in this folder, with this terminal and these descriptors.

Unlike `supervisor`, it sets no limits, and leaves the command's daemons alone unless it has to stop the command.
"""

from __future__ import annotations

import asyncio
import ctypes
import os
import resource
import signal
import subprocess
import sys
import termios
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress

import psutil

from meshnode.jobs.process import GRACE_S, Ending
from meshnode.jobs.startup._meshnode_redirect import GATEWAY_VARIABLE

POLL_S = 0.05
_FROM_TERMINAL = (signal.SIGINT, signal.SIGQUIT)  # which a terminal sends to its whole foreground group
_FORWARDED = (*_FROM_TERMINAL, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
_INTERRUPTING = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_PR_SET_PDEATHSIG = 1  # prctl(2)
_RESET_COLORS_AND_CURSOR = b"\x1b[0m\x1b[?25h"


class LocalCommand:
    """Create it before a node starts, because a node changes this process's limits.

    ending: how it ended by itself. signal: the one that killed it, or that ended the wait after it.
    is_interrupted: this process has received a signal that asks it to end.
    has_bypassed_gateway: it has connected to a model server itself.
    """

    def __init__(self, words: Sequence[str]) -> None:
        self.words = list(words)
        self.variables = dict(os.environ)
        self.has_started = self.is_interrupted = False
        self.has_bypassed_gateway = False
        self.ending: Ending | None = None
        self.signal: int | None = None
        self._open_files = resource.getrlimit(resource.RLIMIT_NOFILE)
        self._signals = [number for number in _FORWARDED if signal.getsignal(number) is not signal.SIG_IGN]
        self._prctl = ctypes.CDLL(None).prctl if sys.platform == "linux" else None

    async def run(self, variables: Mapping[str, str], on_interrupt: Callable[[], None]) -> Ending:
        """Run the command to its end, in the main thread. Cancelling this ends it and its descendants first."""

        def forward(number: int) -> None:
            if number in _INTERRUPTING:
                self.is_interrupted = True
                on_interrupt()
            _forward(started, number, terminal)

        self.has_started = True
        with ExitStack() as stack:
            terminal = stack.enter_context(_controlling_terminal())
            modes, started = _modes_of(terminal), list[subprocess.Popen[bytes]]()
            stack.enter_context(_handling(self._signals, forward))
            try:
                # A terminal's job control needs one group for both. Elsewhere a signal to the group would arrive twice.
                process = subprocess.Popen(  # noqa: ASYNC220 - the event loop's own launcher closes descriptors
                    self.words,
                    env=variables,
                    close_fds=False,
                    process_group=0 if terminal is None else None,
                    preexec_fn=self._prepare_child,
                )
            except OSError as error:
                self.ending = _not_started(self.words[0], error)
                return self.ending
            started.append(process)
            try:
                code = await asyncio.to_thread(process.wait)
            except asyncio.CancelledError:
                await asyncio.to_thread(_stop, process, variables[GATEWAY_VARIABLE])
                if terminal is not None and modes is not None and _is_foreground(terminal):
                    _restore_terminal(terminal, modes)
                raise
        self.signal, code = (-code, 128 - code) if code < 0 else (None, code)
        self.ending = Ending(code, f"the command exited with {code}" if code else "")
        return self.ending

    def until_interrupted(self, give_up: Callable[[], None]) -> AbstractContextManager[None]:
        """Return a context for a wait after the command's end, in which a signal such as Ctrl-C calls `give_up`."""

        def interrupt(number: int) -> None:
            self.signal, self.is_interrupted = number, True
            give_up()

        return _handling([number for number in self._signals if number in _INTERRUPTING], interrupt)

    def _prepare_child(self) -> None:
        resource.setrlimit(resource.RLIMIT_NOFILE, self._open_files)
        if self._prctl is not None:  # without this process, none of its model requests would work
            self._prctl(_PR_SET_PDEATHSIG, int(signal.SIGTERM))


@contextmanager
def _handling(numbers: Sequence[int], handle: Callable[[int], None]) -> Iterator[None]:
    loop = asyncio.get_running_loop()
    with ExitStack() as stack:
        for number in numbers:
            loop.add_signal_handler(number, handle, number)
            stack.callback(loop.remove_signal_handler, number)
        yield


def _not_started(program: str, error: OSError) -> Ending:
    advice = "; give its interpreter too, as in `python SCRIPT`" if os.path.isfile(program) else ""
    code = 127 if isinstance(error, FileNotFoundError) else 126  # as in a shell
    return Ending(code, f"cannot run {program!r}: {error.strerror}{advice}")


@contextmanager
def _controlling_terminal() -> Iterator[int | None]:
    try:
        descriptor = os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY)
    except OSError:
        yield None
        return
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _is_foreground(terminal: int) -> bool:
    with suppress(OSError):
        return os.tcgetpgrp(terminal) == os.getpgrp()
    return False


def _modes_of(terminal: int | None) -> list[int | list[bytes | int]] | None:
    with suppress(termios.error):
        return None if terminal is None or not _is_foreground(terminal) else termios.tcgetattr(terminal)
    return None


def _restore_terminal(terminal: int, modes: list[int | list[bytes | int]]) -> None:
    """Undo what a stopped prompt or progress display leaves: raw mode, a hidden cursor and an unfinished line."""
    termios.tcsetattr(terminal, termios.TCSADRAIN, modes)
    if os.isatty(1) or os.isatty(2):
        reset = b"" if os.environ.get("TERM") == "dumb" else _RESET_COLORS_AND_CURSOR
        with suppress(OSError):
            os.write(terminal, reset + b"\n")


def _forward(started: Sequence[subprocess.Popen[bytes]], number: int, terminal: int | None) -> None:
    for process in started:
        with suppress(OSError):
            if terminal is None:
                os.killpg(process.pid, number)
            elif number not in _FROM_TERMINAL or not _is_foreground(terminal):
                os.kill(process.pid, number)


def _stop(process: subprocess.Popen[bytes], gateway: str) -> None:
    """Send SIGTERM to the command's processes, and SIGKILL to those that outlast `GRACE_S`. Blocks."""
    signaled: set[psutil.Process] = set()
    deadline = time.monotonic() + GRACE_S
    while running := [one for one in signaled | _processes_of(process.pid, gateway) if _is_running(one)]:
        if time.monotonic() > deadline:
            for one in running:
                with suppress(psutil.Error):
                    one.kill()
            return
        for one in set(running) - signaled:
            with suppress(psutil.Error):
                one.terminate()
        signaled.update(running)
        time.sleep(POLL_S)


def _processes_of(pid: int, gateway: str) -> set[psutil.Process]:
    """Return a process and its descendants, including daemons, which still have its gateway in their environment."""
    everyone = psutil.process_iter(["environ"])
    found = {one for one in everyone if (one.info["environ"] or {}).get(GATEWAY_VARIABLE) == gateway}
    with suppress(psutil.Error):
        if (root := psutil.Process(pid)).ppid() == os.getpid():
            found |= {root, *root.children(recursive=True)}
    return found


def _is_running(process: psutil.Process) -> bool:
    with suppress(psutil.Error):
        return bool(process.is_running() and process.status() != psutil.STATUS_ZOMBIE)
    return False
