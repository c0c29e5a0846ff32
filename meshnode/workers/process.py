"""A worker process: `python -m meshnode.workers.process ENDPOINT NAME PARENT-PID`, started only by the pool.

It sends Hello, loads the app outside any event loop (modules may run their own), and runs jobs until it is stopped or
its node dies. Imports are minimal to keep startup fast.
"""

from __future__ import annotations

import gc

if __name__ == "__main__":
    gc.disable()  # until `main`: the imports below create almost no garbage

import asyncio
import contextlib
import ctypes
import os
import signal
import sys
import threading
import time
from typing import NoReturn

import zmq

from channels.socket import LoopSocket
from channels.timer_alignment import next_aligned_time
from meshnode.core.runtime.garbage_collection import infrequent_collections
from meshnode.core.text.redaction import hide_in_text, register_secret
from meshnode.core.tracebacks import one_line, user_traceback
from meshnode.errors import AppError
from meshnode.programs import script_state
from meshnode.programs.adapters import run_worker_start_hooks
from meshnode.programs.app import load_app
from meshnode.programs.import_guard import is_unguarded
from meshnode.workers.code_version import loaded_version
from meshnode.workers.output_capture import WorkerOutput
from meshnode.workers.protocol import (
    Begin,
    Failed,
    FromWorker,
    Hello,
    Ready,
    Stop,
    ToWorker,
    decode_to_worker,
    encode,
)
from meshnode.workers.runner import Runner

HELLO_TIMEOUT_MS = 30_000
EXIT_LINGER_MS = 5_000
PARENT_CHECK_S = 1.0
SWITCH_S = 0.001  # with the default 5 ms, one CPU-bound thread would delay all other responses
_PR_SET_PDEATHSIG = 1  # prctl(2)


def main(arguments: list[str]) -> NoReturn:
    """Run until stopped."""
    gc.freeze()
    gc.enable()
    endpoint, name, parent = arguments[0], arguments[1], int(arguments[2])
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the node handles Ctrl-C
    _survive_sigterm()
    _die_with(parent)
    _raise_oom_score()
    context = zmq.Context()
    socket = context.socket(zmq.DEALER)
    socket.setsockopt(zmq.ROUTING_ID, name.encode())
    socket.setsockopt(zmq.LINGER, 1000)
    socket.setsockopt(zmq.SNDHWM, 0)
    socket.setsockopt(zmq.RCVHWM, 0)
    socket.connect(endpoint)
    socket.send(encode([Hello(os.getpid())]))
    if not socket.poll(HELLO_TIMEOUT_MS):
        _exit(4)
    begin, *more = decode_to_worker(socket.recv())
    if not isinstance(begin, Begin):
        _exit(4)
    register_secret(*begin.secrets)
    sys.path[:] = begin.path or sys.path
    sys.setswitchinterval(SWITCH_S)
    output = WorkerOutput()
    output.set_up()
    since = time.time()
    try:
        run_worker_start_hooks()  # first: the app may make a `dspy.LM` as it is loaded
        script_state.adopt_arguments()
        with infrequent_collections():
            app = load_app(begin.location)
            script_state.record_import(app)
    except BaseException as error:
        text = str(error) if isinstance(error, AppError) else f"app {begin.location!r}: {one_line(error)}"
        if "__main__" not in text and is_unguarded(begin.location):
            text += '; move its top-level code under `if __name__ == "__main__":`'
        if error.__cause__ is not None:
            sys.stderr.write(user_traceback(error.__cause__))
        socket.send(encode([Failed(hide_in_text(text))]))
        socket.poll(EXIT_LINGER_MS)  # wait to be killed, so the pool sees the error before the exit
        _exit(3)
    output.restore()
    loop = asyncio.new_event_loop()
    asyncio.set_event_loop(loop)
    link = _Link(socket, loop)
    runner = Runner(app, begin.name, begin.threads, link.send, loop)
    groups = list(app.ecosystems.values())
    link.send(Ready(sorted(app.offered), sorted(app.tools), loaded_version(since), groups, dict(app.time_limits)))
    link.open(runner, more, parent)
    signal.signal(signal.SIGURG, lambda *_: runner.unblock())  # SIGURG is ignored by default, so it is safe to send
    while not (link.stopped or loop.is_closed()):
        # Programs may stop this loop, or raise SystemExit in a task of their own, which ends it as well.
        with contextlib.suppress(BaseException):
            loop.run_forever()
    socket.close()
    context.term()  # flushes pending messages
    _exit(0)


class _Link:
    """The socket to the pool. Messages of one tick are batched into one frame."""

    def __init__(self, socket: zmq.Socket[bytes], loop: asyncio.AbstractEventLoop) -> None:
        self._socket = socket
        self._loop = loop
        self._out: list[FromWorker] = []
        self.stopped = False

    def open(self, runner: Runner, first: list[ToWorker], parent: int) -> None:
        """Start receiving messages."""
        self._runner = runner
        self._parent = parent
        self._pid = os.getpid()
        for message in first:
            runner.handle(message)
        self._loop_socket = LoopSocket(self._socket, self._loop, self._take, _do_nothing)
        self._check_parent()

    def send(self, message: FromWorker) -> None:
        """Queue a message for the end of this loop iteration."""
        self._out.append(message)
        if len(self._out) == 1:
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        messages, self._out = self._out, []
        self._socket.send(encode(messages), zmq.NOBLOCK)
        self._loop_socket.check()

    def _take(self, frame: bytes) -> None:
        for message in decode_to_worker(frame):
            if isinstance(message, Stop):
                self.stopped = True
                self._loop.stop()
            else:
                self._runner.handle(message)

    def _check_parent(self) -> None:
        # Fallback for systems without PR_SET_PDEATHSIG; elsewhere the kernel has already killed this process.
        if os.getpid() != self._pid:
            os._exit(0)  # a child that an async program has forked, and left running here
        if os.getppid() != self._parent:
            os.killpg(0, signal.SIGKILL)
        self._loop.call_at(next_aligned_time(self._loop, PARENT_CHECK_S), self._check_parent)


def _survive_sigterm() -> None:
    """Keep running when systemd or Slurm signals every process of the node: the node drains, then stops its workers.

    Children of user code must still die of SIGTERM. So this installs a handler, which exec resets, unlike SIG_IGN, and
    resets it after a fork. The signal is blocked across the fork, or one sent to the child immediately would be lost.
    """
    forking = threading.local()

    def ignore(*_: object) -> None:
        pass

    def block() -> None:
        forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})

    def unblock() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, forking.mask)

    def reset() -> None:
        if signal.getsignal(signal.SIGTERM) is ignore:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        unblock()

    signal.signal(signal.SIGTERM, ignore)
    signal.siginterrupt(signal.SIGTERM, False)  # native code may not retry on EINTR
    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=reset)


def _die_with(parent: int) -> None:
    """Have the kernel kill this process when the thread that started it ends."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:  # the parent died before the prctl call
        _exit(4)


def _raise_oom_score() -> None:
    """Make the OOM killer prefer this worker to the node."""
    with contextlib.suppress(OSError), open("/proc/self/oom_score_adj", "w") as file:
        file.write("500")


def _exit(code: int) -> NoReturn:
    # Not sys.exit: that would wait for the user's threads, which may never end.
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(Exception):
            stream.flush()
    os._exit(code)


def _do_nothing() -> None:
    pass


if __name__ == "__main__":
    main(sys.argv[1:])
