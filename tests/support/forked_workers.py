"""A fork server for worker processes, which otherwise spend most of their CPU time in a test on imports.

A forked worker is a real process that runs the same code, with its own environment, directory and session. However, it
is a child of the server, which kills it when its node disconnects, and /proc shows the server's command line and
environment. Tests that depend on any of that use the `real_workers` marker.

A node connects once per worker, and sends a JSON request with its stderr descriptor. The server replies with a line
for the PID, and later one for the exit code.
"""

from __future__ import annotations

import contextlib
import gc
import json
import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from functools import cache
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any

#: The server's socket. Nodes fork their workers only while this is set.
VARIABLE = "_MESHNODE_TEST_WORKER_SERVER"
WORKER = "meshnode.workers.process"
_ROOT = Path(__file__).parents[2]
_COMMAND = [sys.executable, "-P", "-u", "-m", WORKER]


class ForkedWorker:
    """The part of `subprocess.Popen` that a node uses for a worker."""

    def __init__(self, arguments: list[str], env: dict[str, str], cwd: Path | None) -> None:
        self.returncode: int | None = None
        self._waiting = threading.Lock()
        request = {"arguments": arguments, "env": env, "cwd": os.path.abspath(cwd or ".")}
        os.stat(request["cwd"])  # raises as Popen does
        with socket.socket(socket.AF_UNIX) as server:
            server.connect(os.environ[VARIABLE])
            socket.send_fds(server, [b" "], [2])
            server.sendall(json.dumps(request).encode() + b"\n")
            self._replies = server.makefile("rb")
        self.pid = int(self._replies.readline())

    def wait(self) -> int:
        with self._waiting:
            if self.returncode is None:
                with self._replies:
                    self.returncode = int(self._replies.readline())
        return self.returncode

    def kill(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(self.pid, signal.SIGKILL)


def install() -> None:
    """Make the nodes of this process fork their workers whenever `VARIABLE` is set."""
    from meshnode.workers import process_host

    process_host.subprocess = SimpleNamespace(**{**vars(subprocess), "Popen": _start})


def _start(command: list[str], *, env: dict[str, str], cwd: Path | None, **options: Any) -> Any:
    # Another interpreter, or a `sitecustomize` on the path, takes effect only in a new process.
    is_plain = command[:-3] == _COMMAND and set(env.get("PYTHONPATH", "").split(os.pathsep)) <= {"", str(_ROOT)}
    if is_plain and VARIABLE in os.environ:
        return ForkedWorker(command[-3:-1], env, cwd)
    return subprocess.Popen(command, env=env, cwd=cwd, **options)


@cache
def works_here() -> bool:
    """Return whether the system has pidfds, which the server needs."""
    try:
        os.close(os.pidfd_open(os.getpid()))
    except AttributeError, OSError:
        return False
    return True


@cache
def address() -> str:
    """Start this process's server, which exits with it, and return its socket's path."""
    path = os.path.join(tempfile.mkdtemp(prefix="mn-"), "workers")
    lifeline, _held_until_exit = os.pipe()
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(path)
        listener.listen(128)
        server = subprocess.Popen(
            [sys.executable, "-u", "-m", __name__, str(listener.fileno()), str(lifeline)],
            cwd=_ROOT, pass_fds=[listener.fileno(), lifeline], stdin=subprocess.DEVNULL,
        )  # fmt: skip
    server.returncode = 0  # never waited for
    os.close(lifeline)
    return path


def _serve(listener: socket.socket, lifeline: int) -> dict[str, Any] | None:
    """Fork for each connection. Return the request in the child, and None in the server when the tests have ended."""
    workers: dict[int, tuple[int, socket.socket]] = {}  # by pidfd
    while True:
        nodes = [node for _, node in workers.values() if node.fileno() >= 0]
        ready, _, _ = select.select([listener, lifeline, *workers, *nodes], [], [])
        if lifeline in ready:
            return None
        for pidfd, (pid, node) in list(workers.items()):
            if pidfd in ready:
                code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
                with node, contextlib.suppress(OSError):  # the node may be dead
                    node.sendall(b"%d\n" % code)
                os.close(pidfd)
                del workers[pidfd]
            elif node in ready:
                os.kill(pid, signal.SIGKILL)
                node.close()
        if listener not in ready:
            continue
        node, _ = listener.accept()
        _, descriptors, _, _ = socket.recv_fds(node, 1, 1)
        with node.makefile("rb") as lines:
            line = lines.readline()
        if not line.endswith(b"\n"):  # the node was killed meanwhile
            node.close()
        elif pid := os.fork():
            workers[os.pidfd_open(pid)] = pid, node
        else:
            os.setsid()
            with contextlib.suppress(OSError):
                node.sendall(b"%d\n" % os.getpid())  # only now can the node kill the process group
            for target in (1, 2):
                os.dup2(descriptors[0], target)
            for each in (listener, node, *(other for _, other in workers.values())):
                each.close()
            for descriptor in (lifeline, *descriptors, *workers):
                os.close(descriptor)
            return json.loads(line)
        for descriptor in descriptors:
            os.close(descriptor)


def _main() -> None:
    gc.disable()
    worker = import_module(WORKER)
    import_module("importlib.metadata")  # loading an app needs it
    gc.freeze()
    server = os.getpid()
    if request := _serve(socket.socket(fileno=int(sys.argv[1])), int(sys.argv[2])):
        os.chdir(request["cwd"])
        os.environ.clear()
        os.environ.update(request["env"])
        tempfile.tempdir = None
        import_module("channels.rng").chance.seed()
        sys.modules.pop("tests.support")  # or they would count as the app's code
        sys.modules.pop("tests")
        sys.argv = [worker.__file__, *request["arguments"], str(server)]
        worker.main(sys.argv[1:])


if __name__ == "__main__":
    _main()
