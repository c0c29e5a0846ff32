"""Runs workers as processes, connected over one local ZeroMQ socket.

The host binds a ROUTER in a private directory; each worker is a DEALER with its name as routing id. If the directory is
deleted, a new one is bound for the next worker. Worker stdout and stderr go to this process's stderr.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import secrets
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import zmq

from channels import forks
from channels.socket import LoopSocket
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.host.socket_directories import socket_creation_error, socket_directory
from meshnode.core.logs import get_logger
from meshnode.core.text.redaction import registered_secrets
from meshnode.programs.app import App
from meshnode.workers import process_tree
from meshnode.workers.hosts import Exited, Host, Received, ThreadHost
from meshnode.workers.orphan_cleanup import OrphanReaper
from meshnode.workers.process_stats import WorkerProcessStats, read_process_stats
from meshnode.workers.protocol import FILES_VARIABLE, Begin, FromWorker, Hello, ToWorker, decode_from_worker, encode

log = get_logger("meshnode.workers")

_ROOT = Path(__file__).parent.parent.parent
_STDERR = 2


@dataclass(frozen=True)
class Interpreter:
    """path: its sys.path; None for that of this process, and empty for its own. inherits: this process's variables.

    output: the descriptor for its stdout and stderr.
    """

    python: str = sys.executable
    path: list[str] | None = None
    inherits: bool = True
    output: int = _STDERR


class ProcessHost:
    """Starts worker processes that load the app at `location`.

    environment: extra variables. folder: the app and working directory of new workers; defaults to this process's.
    interpreter: how to start them; by default, like this process.
    """

    def __init__(
        self,
        location: str,
        environment: Mapping[str, str] | None = None,
        *,
        folder: Path | None = None,
        interpreter: Interpreter | None = None,
    ) -> None:
        self.folder = folder
        self.interpreter = interpreter or Interpreter()
        self._location = location
        self._environment = environment or {}
        self._workers: dict[str, ProcessWorker] = {}
        self._out: dict[str, list[ToWorker]] = {}

    def open(self, received: Received, exited: Exited) -> None:
        """Bind the socket. Raises ConfigError if no directory is usable."""
        self._received = received
        self._exited = exited
        self._loop = asyncio.get_running_loop()
        self._directories: list[str] = []
        self._context = zmq.Context()
        self._socket = self._context.socket(zmq.ROUTER)
        self._socket.setsockopt(zmq.LINGER, 0)
        self._socket.setsockopt(zmq.ROUTER_MANDATORY, 1)
        self._socket.setsockopt(zmq.SNDHWM, 0)  # the pool bounds the messages in flight
        self._socket.setsockopt(zmq.RCVHWM, 0)
        try:
            self._listen()
        except OSError as error:
            self._context.destroy()
            raise socket_creation_error(error) from None
        self._mark = secrets.token_hex(8)
        self._reaper = OrphanReaper(f"{self._mark}-")
        self._sweeper = ThreadPoolExecutor(1, "sweeper")
        self._link = LoopSocket(self._socket, self._loop, self._take, _do_nothing)

    def launch(self, name: str, threads: int) -> ProcessWorker:
        """Start a process. It must be called on a thread that lives as long as the pool: workers die with it."""
        if not os.path.exists(self._endpoint.removeprefix("ipc://")):
            self._listen()
        path = _import_path(self.folder) if self.interpreter.path is None else self.interpreter.path
        begin = Begin(name, self._location, path, threads, registered_secrets() if self.interpreter.inherits else [])
        environment = {**self._environment, process_tree.VARIABLE: self._mark_of(name)}
        worker = self._workers[name] = ProcessWorker(self, name, begin, self._endpoint, environment, self.folder)
        self._reaper.add(worker.pid)
        return worker

    def copy(self) -> ProcessHost:
        """Return a host for another pool of the same app."""
        return ProcessHost(self._location, self._environment, folder=self.folder, interpreter=self.interpreter)

    def close(self) -> None:
        """Kill the remaining workers and close the socket."""
        for worker in list(self._workers.values()):
            worker.kill()
            worker.reap()
        self._link.close()
        self._socket.close()
        self._context.term()
        self._sweeper.shutdown()
        self._reaper.close()
        for directory in self._directories:
            shutil.rmtree(directory, ignore_errors=True)

    def send(self, name: str, message: ToWorker) -> None:
        """Queue a message for the end of this tick."""
        if not self._out:
            self._loop.call_soon(self._flush)
        self._out.setdefault(name, []).append(message)

    def gone(self, worker: ProcessWorker) -> None:
        """Clean up after a reaped worker and notify the pool."""
        if self._workers.pop(worker.name, None) is not None:
            self._reaper.remove(worker.pid)
            # In a thread: there may be thousands of processes to scan.
            self._sweeper.submit(process_tree.kill_marked, self._mark_of(worker.name))
            self._exited(worker.name, worker.how)

    def _listen(self) -> None:
        """Bind in a new directory. Raises OSError."""
        directory = socket_directory()
        self._directories.append(directory)
        endpoint = f"ipc://{directory}/pool"
        try:
            self._socket.bind(endpoint)
        except zmq.ZMQError as error:
            raise OSError(error.errno, error.strerror, directory) from None
        self._endpoint = endpoint
        forks.claim(self, lambda host: [forks.bound_to(f"{one}/pool") for one in host._directories])

    def _mark_of(self, name: str) -> str:
        return f"{self._mark}-{name}."  # the dot keeps worker-1 from matching worker-10

    def _flush(self) -> None:
        out, self._out = self._out, {}
        if self._socket.closed:
            return
        for name, messages in out.items():
            # EHOSTUNREACH: it is dead, which is noticed elsewhere.
            with contextlib.suppress(zmq.ZMQError):
                self._socket.send_multipart([name.encode(), encode(messages)], zmq.NOBLOCK, copy=True)
        self._link.check()

    def _take(self, sender: bytes) -> None:
        parts = self._socket.recv_multipart(zmq.NOBLOCK) if self._socket.RCVMORE else []
        name = sender.decode(errors="replace")
        worker = self._workers.get(name)
        try:
            messages: list[FromWorker] = decode_from_worker(parts[0])
        except (*UNDECODABLE, IndexError) as error:
            # User code can write to its worker's socket, but can corrupt only that worker's messages.
            log.warning("a worker sent a malformed message", worker=name, error=str(error))
            return
        if messages and isinstance(messages[0], Hello):
            if worker is not None:
                self.send(name, worker.begin)
            return
        self._received(name, messages)


class ProcessWorker:
    """One worker process, the leader of its own process group."""

    def __init__(
        self,
        host: ProcessHost,
        name: str,
        begin: Begin,
        endpoint: str,
        environment: Mapping[str, str],
        folder: Path | None,
    ) -> None:
        self.name = name
        self.begin = begin
        self.how = ""
        self._host = host
        self._process = _start(host.interpreter, endpoint, name, environment, folder)
        self.pid: int = self._process.pid
        self._loop = asyncio.get_running_loop()
        self._pidfd = _open_pidfd(self.pid)
        if self._pidfd is not None:
            self._loop.add_reader(self._pidfd, self.reap)
        else:
            try:
                threading.Thread(target=self._wait, daemon=True).start()
            except RuntimeError as error:
                self._process.kill()
                self._process.wait()
                raise OSError(errno.EAGAIN, str(error)) from None

    def send(self, message: ToWorker) -> None:
        """Queue a message for the end of this loop iteration."""
        self._host.send(self.name, message)

    def interrupt(self) -> None:
        """Send SIGURG, which is ignored unless a handler is installed."""
        if not self.how:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.kill(self.pid, signal.SIGURG)

    def kill(self) -> None:
        """Send SIGKILL to the worker's process group."""
        if not self.how:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(self.pid, signal.SIGKILL)

    def read_stats(self) -> WorkerProcessStats | None:
        """Read the worker's statistics from the kernel."""
        return read_process_stats(self.pid)

    def reap(self) -> None:
        """Kill the exited worker's process group before its pid can be reused, then reap it."""
        if self.how:
            return
        self.kill()
        status = self._process.wait()
        self.how = f"killed by {_signal_name(-status)}" if status < 0 else f"exited with code {status}"
        if self._pidfd is not None:
            self._loop.remove_reader(self._pidfd)
            os.close(self._pidfd)
        self._host.gone(self)

    def _wait(self) -> None:
        # This reaps the worker early. Its pid is still not reused while anything is left in its process group.
        self._process.wait()
        with contextlib.suppress(RuntimeError):  # the loop, and so the pool, is already closed
            self._loop.call_soon_threadsafe(self.reap)


def _import_path(folder: Path | None) -> list[str]:
    """Return a worker's sys.path. For a pushed app, omit the directories of other versions."""
    path = [entry for entry in sys.path if entry]
    if folder is None:
        return path
    here = os.getcwd()
    return [
        entry
        for entry in path
        if entry == str(_ROOT) or (entry != here and not Path(entry).is_relative_to(folder.parent))
    ]


def _start(
    interpreter: Interpreter, endpoint: str, name: str, more: Mapping[str, str], folder: Path | None
) -> subprocess.Popen[bytes]:
    # -P: add the current directory to sys.path only after our imports, so a `types.py` there cannot shadow them.
    command = [interpreter.python, "-P", "-u", "-m", "meshnode.workers.process", endpoint, name, str(os.getpid())]
    environment = {
        **(os.environ if interpreter.inherits else {}),
        **more,
        FILES_VARIABLE: "" if folder is None else folder.name.rpartition("-")[2],
    }
    if interpreter.python == sys.executable and "site-packages" not in _ROOT.parts:
        environment["PYTHONPATH"] = os.pathsep.join(filter(None, (str(_ROOT), environment.get("PYTHONPATH"))))
    return subprocess.Popen(
        command,
        stdin=subprocess.DEVNULL,
        stdout=interpreter.output,
        stderr=interpreter.output,
        env=environment,
        cwd=folder,
        start_new_session=True,
    )


def _open_pidfd(pid: int) -> int | None:
    open_pidfd: Any = getattr(os, "pidfd_open", None)
    try:
        return int(open_pidfd(pid)) if open_pidfd is not None else None
    except OSError:
        return None


def _signal_name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"


def _do_nothing() -> None:
    pass


def host_for(app: App, workers: int, environment: Mapping[str, str] | None) -> Host:
    """Return the host for an app's workers: processes if they can load it, and otherwise threads."""
    location = app.location if workers > 0 else None
    return ThreadHost(app) if location is None else ProcessHost(location, environment)
