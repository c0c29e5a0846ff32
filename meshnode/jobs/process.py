"""Starts a job's command under `supervisor`, and passes on its output."""

from __future__ import annotations

import asyncio
import json
import os
import re
import secrets
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from channels import forks
from meshnode.jobs.log import JobLog
from meshnode.workers import process_tree

SUPERVISOR = Path(__file__).with_name("supervisor.py")
MAX_PROCESSES = 1024
RESERVE_BYTES = 512 << 20  # of free disk space, for the node's log and run store
GRACE_S = 30.0  # between SIGTERM and SIGKILL
TIMEOUT_CODE = 124  # as timeout(1)
KILLED_CODE = 137  # 128 + SIGKILL
_MEMORY_ADVICE = "use less, give the host more, or lower its job_slots"
READ_BYTES = 64 << 10
FLOOD_PAUSE_S = 0.001
LAST_OUTPUT_S = 2.0
TAIL_BYTES = 1024
#: An import error in the last lines of the output. A notebook's has color codes.
_MISSING_MODULE = re.compile(rb"ModuleNotFoundError\S*: No module named '(\w+)[\w.]*'.*(\n.*){0,3}\s*\Z")
#: The node's interpreter may need these to start and to find psutil, for example under environment modules.
_INTERPRETER_VARIABLES = ("LD_LIBRARY_PATH", "PYTHONHOME", "PYTHONPATH", "PYTHONUSERBASE")


@dataclass(frozen=True, kw_only=True)
class Launch:
    """A command and its limits. writable: the folders whose total size `max_bytes` bounds.

    workspace: gets the list of unfinished files. lock: a descriptor that stays open until all processes have ended.
    if_orphaned: the workspace's link, and where to move the workspace if the node has died.
    """

    command: Sequence[str]
    folder: Path
    environment: Mapping[str, str]
    writable: Sequence[Path]
    max_bytes: int
    timeout_s: float | None
    stdin: str = ""
    workspace: Path | None = None
    lock: int | None = None
    if_orphaned: tuple[Path, Path] | None = None


@dataclass(frozen=True)
class Ending:
    """How a command ended. reason: empty if it succeeded."""

    code: int
    reason: str


async def run_command(launch: Launch, log: JobLog, may_save: Callable[[], bool] = lambda: True) -> Ending:
    """Run a command to its end. Cancelling this ends the command and all its descendants first.

    may_save: whether it then gets `GRACE_S` to save its work.
    """
    mark = f"job-{secrets.token_hex(8)}"
    supervisor = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", str(SUPERVISOR)),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        env={name: os.environ[name] for name in _INTERPRETER_VARIABLES if name in os.environ},
        start_new_session=True,
        pass_fds=() if launch.lock is None else (launch.lock,),
    )
    assert supervisor.stdin is not None
    assert supervisor.stdout is not None
    assert supervisor.stderr is not None
    if (pipe := supervisor.stdin.get_extra_info("pipe") or supervisor.stdin.get_extra_info("socket")) is not None:
        forks.own_descriptor(supervisor, pipe.fileno())  # the supervisor ends the job when this closes
    tail = bytearray()
    copying = asyncio.create_task(_copy_output(supervisor.stderr, log, tail))
    report = b""
    try:
        supervisor.stdin.write(_order(launch, mark))
        report = await supervisor.stdout.read()
    finally:
        if not report and not may_save():
            supervisor.stdin.write(b"!")
        supervisor.stdin.close()
        try:
            report = report or await supervisor.stdout.read()
            if not report:  # the supervisor itself was killed
                await asyncio.to_thread(process_tree.kill_marked, mark)
            await asyncio.wait([copying], timeout=LAST_OUTPUT_S)
            if copying.done():
                await supervisor.wait()
        finally:
            copying.cancel()
    if not report:
        return Ending(KILLED_CODE, "the command's supervisor was killed, perhaps for lack of memory")
    return _ending(json.loads(report), launch, bytes(tail))


def _order(launch: Launch, mark: str) -> bytes:
    environment = {**launch.environment, process_tree.VARIABLE: mark}
    order = vars(launch) | {"environment": environment, "max_processes": MAX_PROCESSES, "reserve_bytes": RESERVE_BYTES}
    return json.dumps(order | {"grace_s": GRACE_S}, default=os.fspath).encode() + b"\n"


async def _copy_output(output: asyncio.StreamReader, log: JobLog, tail: bytearray) -> None:
    while data := await output.read(READ_BYTES):
        log.add_output(data)
        tail[:] = (tail + data)[-TAIL_BYTES:]
        if log.is_behind:
            await asyncio.sleep(FLOOD_PAUSE_S)  # leaves the event loop to the node's other work


def _ending(report: Mapping[str, str | int | None], launch: Launch, tail: bytes) -> Ending:
    code = int(report["code"] or 0)
    if error := report.get("error"):
        return Ending(code, f"cannot run {launch.command[0]!r}: {error}; list its package in requirements.txt")
    match report["limit"]:
        case "timeout":
            return Ending(TIMEOUT_CODE, f"the command exceeded its timeout of {launch.timeout_s:g} s")
        case "processes":
            return Ending(code or 1, f"the command started more than {MAX_PROCESSES} processes")
        case "disk":
            return Ending(
                code or 1, f"the command's files exceeded the host's job_disk of {launch.max_bytes >> 20} MiB"
            )
        case "reserve":
            problem = f"the command left less than {RESERVE_BYTES >> 20} MiB free on the host's disk"
            return Ending(code or 1, f"{problem}; `meshnode runs prune` there deletes old jobs with their files")
    if code and (missing := _MISSING_MODULE.search(tail)):
        problem = f"its host has no module {missing[1].decode()!r}; list its package in requirements.txt"
        return Ending(code, f"the command exited with {code}: {problem}")
    if code == KILLED_CODE:
        cause = "it ran out of memory" if report["oom"] else "it was killed, probably for lack of memory"
        return Ending(code, f"the command exited with {code}: {cause}; {_MEMORY_ADVICE}")
    if code and report["oom"]:  # the counter covers the host's other jobs too
        cause = "its host ran out of memory, and the kernel may have killed one of its processes"
        return Ending(code, f"the command exited with {code}: {cause}; {_MEMORY_ADVICE}")
    return Ending(code, f"the command exited with {code}" if code else "")
