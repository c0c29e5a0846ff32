"""A fork server that starts CLI processes without paying for imports each time.

Each command has its own arguments, environment, working directory, output files, signals and exit code. Interpreter
start-up behavior is tested separately with real processes.

A test sends one JSON line, with descriptors for stdout and stderr. The server forks and replies "+ PID", then "- PID
CODE" when the command exits.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import gc
import json
import os
import pkgutil
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import traceback
from collections.abc import Mapping
from importlib import import_module
from pathlib import Path
from typing import Any, BinaryIO, NoReturn, Protocol

from tests.support import forked_workers, node_tokens
from tests.support.node_logs import NODE_LOGS

ROOT = Path(__file__).parents[2]
_LONGEST = 1 << 20
_CLONE_NEWNET = 0x40000000
#: Lazily imported modules to preload, if installed.
_LATE = (
    "anyio._backends._asyncio",
    "httpcore",
    "httptools",
    "httpx",
    "pydantic_settings",
    "redis.asyncio",
    "rich.table",
    "rich.live",
    "sqlalchemy.dialects.sqlite",
    "sqlite3",
    "uvloop",
    "zmq",
)


class Process(Protocol):
    """The interface shared by `Command` and `subprocess.Popen`."""

    pid: int

    def poll(self) -> int | None: ...

    def wait(self, timeout: float | None = None) -> int: ...

    def send_signal(self, sig: int) -> None: ...

    def terminate(self) -> None: ...

    def kill(self) -> None: ...


class Command:
    """A Popen-like handle for a forked command. Signals are ignored after it exits."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self.arguments: tuple[str, ...] = ()
        self._ended = threading.Event()

    def poll(self) -> int | None:
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        if not self._ended.wait(timeout):
            raise subprocess.TimeoutExpired(["meshnode", *self.arguments], timeout or 0)
        assert self.returncode is not None
        return self.returncode

    def send_signal(self, sig: int) -> None:
        if self.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, sig)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def has_ended(self, code: int) -> None:
        self.returncode = code
        self._ended.set()


class Commands:
    """The fork server's client. The server starts on first use and exits with this process."""

    def __init__(self) -> None:
        self._starting = threading.Lock()
        self._ours: socket.socket | None = None
        self._running: dict[int, Command] = {}
        self._begun: list[Command] = []
        self._changed = threading.Condition()
        self._is_over = False

    def start(
        self,
        *arguments: str,
        out: BinaryIO,
        err: BinaryIO,
        env: Mapping[str, str],
        cwd: Path,
        namespace: str | None = None,
    ) -> Command:
        """Start `meshnode ARGUMENTS…`, optionally in a named network namespace."""
        node_tokens.remember(env)
        request = {"arguments": arguments, "env": dict(env), "cwd": str(cwd), "namespace": namespace}
        line = json.dumps(request).encode() + b"\n"
        log_offset = os.fstat(err.fileno()).st_size
        with self._starting:
            server = self._connected()
            sent = socket.send_fds(server, [line], [out.fileno(), err.fileno()])
            server.sendall(line[sent:])
            with self._changed:
                self._changed.wait_for(lambda: self._begun or self._is_over)
                assert not self._is_over, "the fork server exited; see its output above"
                command = self._begun.pop()  # it may have ended already
            command.arguments = arguments
            if arguments[:1] == ("start",) and isinstance(err.name, str):
                NODE_LOGS.watch(Path(err.name), command.poll, log_offset)
            return command

    def run(
        self, *arguments: str, env: Mapping[str, str], cwd: Path, timeout_s: float, namespace: str | None = None
    ) -> subprocess.CompletedProcess[str]:
        """Run a command to completion. On timeout, kill it and raise TimeoutExpired."""
        with tempfile.TemporaryFile() as out, tempfile.TemporaryFile() as err:
            command = self.start(*arguments, out=out, err=err, env=env, cwd=cwd, namespace=namespace)
            try:
                code = command.wait(timeout_s)
            except BaseException:
                command.kill()
                raise
            out.seek(0)
            err.seek(0)
            return subprocess.CompletedProcess(("meshnode", *arguments), code, out.read().decode(), err.read().decode())

    def _connected(self) -> socket.socket:
        if self._ours is None:
            self._ours, theirs = socket.socketpair()
            with theirs:
                server = subprocess.Popen(
                    [sys.executable, "-m", "tests.support.commands", str(theirs.fileno())],
                    cwd=ROOT, pass_fds=[theirs.fileno()], stdin=subprocess.DEVNULL,
                )  # fmt: skip
            server.returncode = 0  # never waited for; it exits when our socket closes
            threading.Thread(target=self._read, args=(self._ours,), name="commands", daemon=True).start()
        return self._ours

    def _read(self, server: socket.socket) -> None:
        with server.makefile("r") as lines, contextlib.suppress(ConnectionResetError):  # it exited before reading
            for line in lines:
                kind, pid, *code = line.split()
                if kind == "+":
                    with self._changed:
                        command = self._running[int(pid)] = Command(int(pid))
                        self._begun.append(command)
                        self._changed.notify_all()
                else:
                    self._running.pop(int(pid)).has_ended(int(code[0]))
        with self._changed:
            self._is_over = True
            self._changed.notify_all()


#: One per test process.
COMMANDS = Commands()


def serve(requests: socket.socket) -> dict[str, Any] | None:
    """Fork for each request. Return the request in the child, and None in the server at EOF."""
    children: set[int] = set()
    woken, wake = os.pipe()
    os.set_blocking(wake, False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
    while True:
        ready, _, _ = select.select([requests.fileno(), woken], [], [])
        if woken in ready:
            os.read(woken, 4096)
            for pid in list(children):
                ended, status = os.waitpid(pid, os.WNOHANG)
                if ended:
                    children.discard(pid)
                    with contextlib.suppress(BrokenPipeError):  # the caller stopped waiting
                        requests.sendall(b"- %d %d\n" % (pid, os.waitstatus_to_exitcode(status)))
        if requests.fileno() not in ready:
            continue
        line, descriptors, _, _ = socket.recv_fds(requests, _LONGEST, 2)
        while line and not line.endswith(b"\n"):
            line += requests.recv(_LONGEST)
        if not line:
            return None
        request: dict[str, Any] = json.loads(line)
        pid = os.fork()
        if pid == 0:
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            for end in (woken, wake):
                os.close(end)
            requests.close()
            _set_up_child(request, *descriptors)
            return request
        for descriptor in descriptors:
            os.close(descriptor)
        children.add(pid)
        requests.sendall(b"+ %d\n" % pid)


def _set_up_child(request: dict[str, Any], out: int, err: int) -> None:
    for descriptor, target_fd in ((out, 1), (err, 2)):
        os.dup2(descriptor, target_fd)
        os.close(descriptor)
    # The server's streams remember whether their former files could seek.
    sys.stdout = sys.__stdout__ = os.fdopen(1, "w", -1, sys.stdout.encoding, sys.stdout.errors, closefd=False)
    sys.stderr = sys.__stderr__ = os.fdopen(2, "w", 1, sys.stderr.encoding, sys.stderr.errors, closefd=False)
    if request["namespace"] is not None:
        with Path("/run/netns", request["namespace"]).open() as namespace:
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), _CLONE_NEWNET):
                raise OSError(ctypes.get_errno(), "setns")
    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(request["env"])
    if request["namespace"] is not None:  # a forked worker would be in its server's network
        os.environ.pop(forked_workers.VARIABLE, None)
    tempfile.tempdir = None
    sys.path[0] = request["cwd"]
    sys.argv = ["meshnode", *request["arguments"]]


def _import_all() -> None:
    import meshnode

    for found in pkgutil.walk_packages(meshnode.__path__, "meshnode."):
        if not found.name.startswith("meshnode.integrations") and not found.name.endswith("__main__"):
            import_module(found.name)
    for name in _LATE:
        with contextlib.suppress(ImportError):
            import_module(name)
    import_module("meshnode.core.host.build").installed_build()  # cached, so no command reads the sources again


def _run() -> NoReturn:
    """Run the CLI and exit as Python does, but skip module teardown."""
    from meshnode.cli import main

    code: object = 0
    try:
        main()
    except SystemExit as ended:
        code = ended.code
    except BaseException:
        traceback.print_exc()
        code = 1
    threading._shutdown()  # type: ignore[attr-defined]  # what Python itself calls here: waits for threads
    atexit._run_exitfuncs()
    with contextlib.suppress(OSError):
        sys.stdout.flush()
        sys.stderr.flush()
    os._exit(code if isinstance(code, int) else 0 if code is None else 1)


if __name__ == "__main__":
    gc.disable()
    _import_all()
    forked_workers.install()
    gc.enable()
    gc.freeze()  # keep the children's GC from scanning the imports
    if serve(socket.socket(fileno=int(sys.argv[1]))) is not None:
        _run()
