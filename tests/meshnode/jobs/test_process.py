"""A command cannot outlive its job or exceed its limits."""

import asyncio
import os
import sys

import msgspec
import psutil
import pytest

from meshnode.jobs import process, supervisor
from meshnode.jobs.log import JobLog, Page
from meshnode.jobs.process import Launch, run_command
from tests.support.waiting import until

DAEMON = """
import os, time
if not os.fork():
    os.setsid()
    if not os.fork():
        with open("pid.new", "w") as file:
            file.write(str(os.getpid()))
        os.rename("pid.new", "pid")
        os.execve("/bin/sh", ["sh", "-c", "trap '' TERM; exec sleep 300"], {})
    os._exit(0)
while not os.path.exists("pid"):
    time.sleep(0.01)
"""


def launch(folder, *command, **limits):
    limits = {"max_bytes": 1 << 30, "timeout_s": None} | limits
    return Launch(command=command, folder=folder, environment={"PATH": os.defpath}, writable=[folder], **limits)


async def test_both_streams_are_captured_in_order_and_stdin_is_empty(tmp_path):
    log = JobLog()
    ending = await run_command(launch(tmp_path, "sh", "-c", "echo out; echo err >&2; cat; exit 3"), log)
    [part] = log.take_parts(is_final=True)
    assert (ending.code, msgspec.msgpack.decode(part.data, type=Page).data) == (3, b"out\nerr\n")


@pytest.mark.parametrize(
    ("command", "limits", "code", "reason"),
    [
        (["no-such-program"], {}, 127, "cannot run 'no-such-program'"),
        (["sh", "-c", "kill -9 $$"], {}, 137, "exited with 137: it was killed, probably for lack of memory"),
        ([sys.executable, "-S", "-c", "import absent.part"], {}, 1, "'absent'; list its package in requirements.txt"),
        (["sleep", "300"], {"timeout_s": 0.1}, 124, "timeout of 0.1 s"),
        (["sh", "-c", "for n in 1 2 3 4 5 6; do sleep 300 & done; wait"], {}, 143, "more than 5 processes"),
        (["sh", "-c", "for n in 1 2 3; do head -c 900000 /dev/urandom >$n; done; sleep 300"], {}, 143, "job_disk"),
    ],
)
async def test_an_ending_has_a_code_and_a_reason(tmp_path, monkeypatch, command, limits, code, reason):
    monkeypatch.setattr(process, "MAX_PROCESSES", 5)
    ending = await run_command(launch(tmp_path, *command, max_bytes=1 << 20, **limits), JobLog())
    assert ending.code == code
    assert reason in ending.reason


@pytest.mark.parametrize(
    ("cgroups", "counter"),
    [
        ("0::/system.slice/meshnode.service", "sys/fs/cgroup/system.slice/meshnode.service/memory.events"),
        ("0::/job/step", "sys/fs/cgroup/job/memory.events"),  # the step has no memory controller
        ("0::/", "sys/fs/cgroup/memory.events"),
        ("5:cpu:/other\n4:memory:/job\n0::/", "sys/fs/cgroup/memory/job/memory.oom_control"),
        ("4:memory:/docker/abc", "sys/fs/cgroup/memory/memory.oom_control"),  # no cgroup namespace
        ("0::/", "proc/vmstat"),
    ],
)
def test_oom_kills_are_read_from_the_nearest_counter(tmp_path, cgroups, counter):
    files = {"proc/self/cgroup": cgroups, "proc/vmstat": "oom_kill 9", counter: "oom_kill_disable 1\noom_kill 2\n"}
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert supervisor.read_oom_kills(supervisor.find_oom_counter(tmp_path)) == 2
    assert supervisor.read_oom_kills(supervisor.find_oom_counter(tmp_path / "without-proc")) == 0


@pytest.mark.parametrize(
    ("then", "code", "reason"),
    [
        ("kill -9 $$", 137, "137: it ran out of memory"),
        ("exit 1", 1, "1: its host ran out of memory"),
        ("exec sleep 300", 124, "timeout"),
        ("true", 0, ""),
    ],
)
async def test_an_oom_kill_is_reported(tmp_path, monkeypatch, then, code, reason):
    """The command raises a counter in the kernel's place. tests/deploy has a real kill."""
    (counter := tmp_path / "counter").write_text("oom_kill 3")
    source = process.SUPERVISOR.read_text().replace('find_oom_counter(Path("/"))', f"Path({str(counter)!r})")
    monkeypatch.setattr(process, "SUPERVISOR", tmp_path / "supervisor.py")
    process.SUPERVISOR.write_text(source)
    log, command = JobLog(), f"echo oom_kill 4 >counter; {then}"
    ending = await run_command(launch(tmp_path, "sh", "-c", command, timeout_s=1 if code == 124 else None), log)
    assert (ending.code, bool(ending.reason)) == (code, bool(reason))
    assert reason in ending.reason
    [part] = log.take_parts(is_final=True)
    assert msgspec.msgpack.decode(part.data, type=Page).data.count(b"ran out of memory") == 1


async def test_the_supervisor_starts_with_an_interpreter_that_needs_its_library_path(tmp_path, monkeypatch):
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\n[ -n "$LD_LIBRARY_PATH" ] && exec {sys.executable} "$@"\n')
    python.chmod(0o700)
    monkeypatch.setenv("LD_LIBRARY_PATH", os.environ.get("LD_LIBRARY_PATH") or str(tmp_path))
    monkeypatch.setattr(sys, "executable", str(python))
    assert (await run_command(launch(tmp_path, "true"), JobLog())).code == 0


async def test_a_command_that_fills_the_hosts_disk_is_ended(tmp_path, monkeypatch):
    monkeypatch.setattr(process, "RESERVE_BYTES", 1 << 60)
    command = launch(tmp_path, "sh", "-c", "head -c 17000000 /dev/urandom >big; sleep 300")
    assert "free on the host's disk" in (await run_command(command, JobLog())).reason


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lets a process adopt orphans")
@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_a_daemon_without_group_parent_or_environment_ends_with_its_job(tmp_path, monkeypatch, is_cancelled):
    monkeypatch.setattr(process, "GRACE_S", 1)
    script = DAEMON + ("time.sleep(300)" if is_cancelled else "")
    running = asyncio.create_task(run_command(launch(tmp_path, sys.executable, "-c", script), JobLog()))
    await until((tmp_path / "pid").exists)
    if is_cancelled:
        running.cancel()
    await asyncio.wait([running])
    assert running.cancelled() or running.result().code == 0
    assert not psutil.pid_exists(int((tmp_path / "pid").read_text()))
