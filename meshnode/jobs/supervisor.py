"""Runs a job's command, enforces its limits, and ends every process that it started.

This is a separate process, so that its checks cost the node nothing and it can clean up after the node has died. It
imports nothing of meshnode. It adopts orphans (PR_SET_CHILD_SUBREAPER), so daemons stay among its descendants.

    stdin    one JSON line with the command and limits; closing it stops the command, at short notice after a byte
    stderr   the command's output
    stdout   one JSON line at the end: the exit code, the limit that was exceeded, if any, and whether memory ran out
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import resource
import select
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Collection
from pathlib import Path
from typing import IO, Any

import psutil

CHECK_S = 0.25
SHORT_GRACE_S = 2.0  # between SIGTERM and SIGKILL, if there is nothing to save or no room for it
KILL_S = 10.0  # a process in uninterruptible sleep cannot be waited for
NICENESS = 5
THREADS_PER_PROCESS = 16  # RLIMIT_NPROC counts threads
SMALL_BYTES = 16 << 20  # a job that has written less is not the cause of a full disk
_PR_SET_CHILD_SUBREAPER = 36  # prctl(2)


def main() -> None:
    """Supervise the command given on stdin."""
    node, order = os.getppid(), json.loads(sys.stdin.readline())
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1)
    wakeups = _wake_on_signals()
    limits = _Limits(order)
    try:
        command = subprocess.Popen(
            order["command"],
            cwd=order["folder"],
            env=order["environment"],
            stdin=_file_with(order["stdin"]) if order["stdin"] else subprocess.DEVNULL,
            stdout=sys.stderr,
            start_new_session=True,
            preexec_fn=limits.apply,
        )
    except OSError as error:
        ending = {"code": 127 if isinstance(error, FileNotFoundError) else 126, "error": error.strerror}
    else:
        limit, may_save = None, False
        try:
            limit, may_save = _watch(command, limits, wakeups)
        finally:
            _end_tree(command, limits, order["grace_s"] if may_save else SHORT_GRACE_S, order["workspace"])
        if os.getppid() != node and order["if_orphaned"]:
            _move_workspace(order["workspace"], *order["if_orphaned"])
        code = command.returncode if command.returncode is not None else -signal.SIGKILL
        ending = {"code": code if code >= 0 else 128 - code, "limit": limit, "oom": limits.check_memory()}
    with contextlib.suppress(BrokenPipeError):
        os.write(sys.stdout.fileno(), json.dumps(ending).encode())


def _move_workspace(root: str, link: str, target: str) -> None:
    """Take the workspace out of /var/tmp, which the system may empty before the node returns."""
    with contextlib.suppress(OSError):  # on another disk it stays, and the node finds it by its link
        os.makedirs(os.path.dirname(target), mode=0o700, exist_ok=True)
        os.rename(root, target)
        os.utime(target)
        os.unlink(link)


def _file_with(text: str) -> IO[bytes]:
    """Return an unnamed file to read the text from. A pipe would block if the command did not read it."""
    file = tempfile.TemporaryFile()  # noqa: SIM115 # closed when it is dropped
    file.write(text.encode())
    file.seek(0)
    return file


class _Limits:
    """The bounds on a command's time, processes and disk space."""

    def __init__(self, order: dict[str, Any]) -> None:
        self._order = order
        self.deadline = time.monotonic() + (order["timeout_s"] or float("inf"))
        self._measure_at = 0.0
        self._free_at_start = [shutil.disk_usage(folder).free for folder in order["writable"]]
        self._oom_counter = find_oom_counter(Path("/"))
        self._oom_kills, self._has_oom_kill = read_oom_kills(self._oom_counter), False

    def apply(self) -> None:
        """Set the kernel's limits on the new process, and let the OOM killer prefer it to the node."""
        os.nice(NICENESS)
        _lower(resource.RLIMIT_FSIZE, self._order["max_bytes"] + 1)
        _lower(resource.RLIMIT_CORE, 0)
        with contextlib.suppress(OSError):
            with open("/proc/self/oom_score_adj", "w") as file:
                file.write("1000")
            with open("/proc/loadavg") as file:
                threads = int(file.read().split()[3].partition("/")[2])
            # Stops a runaway fork between two checks. The node's own limit is higher, so it can still start workers.
            _lower(resource.RLIMIT_NPROC, threads + THREADS_PER_PROCESS * self._order["max_processes"])

    def check_memory(self) -> bool:
        """Return whether the kernel has killed a process for memory since the start, and report it once in the output.

        A command may never end after that, like a `multiprocessing.Pool` that has lost a process.
        """
        if not self._has_oom_kill and read_oom_kills(self._oom_counter) > self._oom_kills:
            self._has_oom_kill = True
            with contextlib.suppress(OSError):
                os.write(sys.stderr.fileno(), b"meshnode: the host ran out of memory; the kernel killed a process\n")
        return self._has_oom_kill

    def exceeded(self) -> str | None:
        """Return the name of a limit on processes or disk space that is exceeded."""
        now, order = time.monotonic(), self._order
        free = [shutil.disk_usage(folder).free for folder in order["writable"]]
        is_filling = any(
            left < order["reserve_bytes"] and before - left > SMALL_BYTES
            for left, before in zip(free, self._free_at_start, strict=True)
        )
        if now < self._measure_at and not is_filling:
            return None
        if len(psutil.Process().children(recursive=True)) > order["max_processes"]:
            return "processes"
        used = sum(map(_disk_usage, order["writable"]))
        self._measure_at = now + min(10.0, max(CHECK_S, 50 * (time.monotonic() - now)))  # at most 2 % of a core
        if used > order["max_bytes"]:
            return "disk"
        return "reserve" if is_filling and used > SMALL_BYTES else None


def find_oom_counter(root: Path) -> Path:
    """Return the file that counts the OOM kills in the nearest memory cgroup (v1 or v2), or else on the machine."""
    with contextlib.suppress(OSError):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            if not controllers or "memory" in controllers.split(","):
                group, name = Path(path.lstrip("/")), "memory.oom_control" if controllers else "memory.events"
                for folder in (group, *group.parents):  # a container may see its own cgroup as the root
                    if (file := root / "sys/fs/cgroup" / controllers / folder / name).exists():
                        return file
    return root / "proc/vmstat"


def read_oom_kills(counter: Path) -> int:
    """Return the number of OOM kills in such a file, or 0 if it is unknown."""
    with contextlib.suppress(OSError):
        return sum(int(line.split()[1]) for line in counter.read_text().splitlines() if line.startswith("oom_kill "))
    return 0


def _lower(kind: int, limit: int) -> None:
    soft, _ = resource.getrlimit(kind)
    limit = limit if soft == resource.RLIM_INFINITY else min(limit, soft)
    resource.setrlimit(kind, (limit, limit))


def _disk_usage(root: str) -> int:
    total = 0
    for folder, folders, files in os.walk(root):
        for name in (*folders, *files):
            with contextlib.suppress(OSError):
                total += max(os.lstat(os.path.join(folder, name)).st_blocks * 512, 512)
    return total


def _wake_on_signals() -> int:
    """Return a descriptor that becomes readable when a child ends. The node decides when to stop, not SIGTERM."""
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    signal.set_wakeup_fd(writing, warn_on_full_buffer=False)
    for number in (signal.SIGCHLD, signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: None)
    return reading


def _watch(command: subprocess.Popen[bytes], limits: _Limits, wakeups: int) -> tuple[str | None, bool]:
    """Wait until the command ends, stdin closes or a limit is exceeded. Return that limit, and whether it may save."""
    while _reap(command) and command.returncode is None:
        limits.check_memory()
        if time.monotonic() > limits.deadline:
            return "timeout", True
        if (limit := limits.exceeded()) is not None:
            return limit, False
        ready, _, _ = select.select([sys.stdin.fileno(), wakeups], [], [], CHECK_S)
        if sys.stdin.fileno() in ready:
            return None, not os.read(sys.stdin.fileno(), 1)
        if ready:
            os.read(wakeups, 4096)
    return None, False


def _reap(command: subprocess.Popen[bytes]) -> bool:
    """Collect the children that have ended, and return whether any remain."""
    while True:
        try:
            pid, status = os.waitpid(-1, os.WNOHANG)
        except ChildProcessError:
            return False
        if not pid:
            return True
        if pid == command.pid:
            command.returncode = os.waitstatus_to_exitcode(status)


def _end_tree(command: subprocess.Popen[bytes], limits: _Limits, grace_s: float, workspace: str | None) -> None:
    """End all processes, and list the files that they were writing if a signal has killed them.

    The node stores files meanwhile, and takes a closed one for complete. So each signal comes after its list.
    """
    writers = _open_for_writing() if command.returncode is None else {}
    unfinished = {path for path, pid in writers.items() if not _handles_sigterm(pid)}
    stamps, is_killed = {path: _stamp(path) for path in writers}, False
    _list_unfinished(workspace, writers)
    _signal_tree(command, signal.SIGTERM)
    started = time.monotonic()
    while _reap(command) and (waited_s := time.monotonic() - started) < grace_s + KILL_S:
        if not is_killed and (waited_s > grace_s or (waited_s > SHORT_GRACE_S and limits.exceeded())):
            unfinished, is_killed = unfinished | set(_open_for_writing()), True
            _list_unfinished(workspace, unfinished)
        if is_killed:
            _signal_tree(command, signal.SIGKILL)
        time.sleep(0.01)
    if command.returncode == -signal.SIGTERM:  # a library's handler may pass the signal on without saving
        unfinished |= {path for path, stamp in stamps.items() if _stamp(path) == stamp}
    _list_unfinished(workspace, unfinished)


def _list_unfinished(workspace: str | None, paths: Collection[str]) -> None:
    if workspace and (os.path.exists(target := os.path.join(workspace, "unfinished")) or paths):
        with contextlib.suppress(OSError):
            with open(f"{target}.new", "w") as file:
                json.dump([os.path.relpath(path, workspace) for path in paths], file)
            os.replace(f"{target}.new", target)


def _open_for_writing() -> dict[str, int]:
    """Return the files that are open for writing, each with a process that has it open."""
    found: dict[str, int] = {}
    for process in psutil.Process().children(recursive=True):  # a child comes after the shell that redirected it
        with contextlib.suppress(psutil.Error):
            found |= {one.path: process.pid for one in process.open_files() if getattr(one, "mode", "r") != "r"}
    return found


def _handles_sigterm(pid: int) -> bool:
    """Return whether a process survives SIGTERM, or has ended already."""
    with contextlib.suppress(OSError), open(f"/proc/{pid}/status", "rb") as file:
        masks = [int(line.split()[1], 16) for line in file if line.startswith((b"SigCgt:", b"SigIgn:"))]
        return any(mask >> signal.SIGTERM - 1 & 1 for mask in masks)
    return True


def _stamp(path: str) -> tuple[int, int] | None:
    with contextlib.suppress(OSError):
        status = os.stat(path)
        return status.st_size, status.st_ctime_ns
    return None


def _signal_tree(command: subprocess.Popen[bytes], number: int) -> None:
    descendants = psutil.Process().children(recursive=True)
    with contextlib.suppress(OSError):
        os.killpg(command.pid, number)
    for process in descendants:
        with contextlib.suppress(psutil.Error):
            process.send_signal(number)


if __name__ == "__main__":
    main()
