"""The fallbacks for systems other than Linux, tested by removing the Linux facilities."""

from __future__ import annotations

import errno
import fcntl
import os
import resource
import subprocess
import sys
from pathlib import Path

import pytest

from meshnode.core.host import file_descriptors, host_traits
from meshnode.core.host.atomic_files import sync_file, write_atomic
from meshnode.state.wal import disk

ROOT = Path(__file__).parents[4]
FULL_SYNC = 51  # F_FULLFSYNC on macOS

FALLBACKS = """
import tests.support.without_linux
import os, subprocess, sys
from pathlib import Path
import psutil
from meshnode.core.host import file_descriptors, host_traits, node_registry, system_info
from meshnode.storage import filesystem_type
from meshnode.workers import process_stats, process_tree

assert not Path("/proc/self/stat").exists()
me = os.getpid()
assert system_info.boot_id() and system_info.boot_id() == system_info.boot_id()
assert system_info.pid_scope() == os.uname().nodename
assert system_info.working_directory(me) == os.getcwd()
assert system_info.resident_bytes() > 1 << 20
assert process_stats.free_bytes() > 0
assert file_descriptors.describe()["open"] >= 3
assert filesystem_type._kind_of(Path("/proc")) == "proc"
assert host_traits.has_battery() == (psutil.sensors_battery() is not None)

child = subprocess.Popen([sys.executable, "-c", "print(flush=True); input()"], stdin=-1, stdout=-1,
                         env={process_tree.VARIABLE: f"test-{me}-"})
child.stdout.readline()
started = node_registry.process_start(child.pid)
os.environ.update(TZ="Asia/Tokyo", LC_ALL="de_DE.UTF-8")
assert node_registry.is_running(child.pid, started)
assert process_stats.read_process_stats(child.pid).rss_bytes > 0
assert process_tree.kill_marked(f"test-{me}-") >= 1
assert child.wait() == -9
assert not node_registry.is_running(child.pid, started)
assert process_stats.read_process_stats(child.pid) is None
"""

WINDOWS = """
import sys
sys.modules.update(fcntl=None, resource=None, pwd=None)
sys.platform = "win32"
"""


def python(script: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-c", script], cwd=ROOT, capture_output=True, text=True, check=False)


@pytest.mark.skipif(sys.platform != "linux", reason="removes facilities of Linux")
def test_process_and_machine_facts_are_available_without_proc() -> None:
    done = python(FALLBACKS)
    assert done.returncode == 0, done.stderr


def test_windows_gets_one_line_that_points_to_wsl() -> None:
    done = python(WINDOWS + "from meshnode.cli import main; main()")
    assert done.returncode == 1
    assert done.stderr.startswith("error: meshnode does not run on Windows; install it in WSL")
    assert done.stderr.count("\n") == 1
    assert "ImportError: meshnode does not run on Windows" in python(WINDOWS + "from meshnode import Node").stderr


def test_durable_writes_use_a_full_sync_where_there_is_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    commands: list[int] = []
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", FULL_SYNC, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", lambda _, command: commands.append(command))
    monkeypatch.delattr(os, "fdatasync", raising=False)
    monkeypatch.setattr(disk, "_DSYNC", None)
    write_atomic(tmp_path / "file", b"content")
    assert commands == [FULL_SYNC] * 2, "the file and its directory"
    segment = disk.OsDisk().create(tmp_path / "segment")
    segment.write_durably(b"entry", 0)
    segment.close()
    disk.OsDisk().sync_directory(tmp_path)
    assert commands == [FULL_SYNC] * 4


def test_only_an_unsupported_full_sync_falls_back_to_fsync(monkeypatch: pytest.MonkeyPatch) -> None:
    errors, synced = [errno.EIO, errno.ENOTSUP], []

    def fail(*_: int) -> None:
        raise OSError(errors.pop(), "failed")

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", FULL_SYNC, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", fail)
    monkeypatch.setattr(os, "fsync", synced.append)
    sync_file(7)
    with pytest.raises(OSError, match="failed"):
        sync_file(8)
    assert synced == [7]


def test_the_descriptor_limit_rises_as_far_as_the_kernel_allows(monkeypatch: pytest.MonkeyPatch) -> None:
    limits = [(256, resource.RLIM_INFINITY)]

    def set_limit(_: int, requested: tuple[int, int]) -> None:
        if requested[0] > 24_576:
            raise ValueError("current limit exceeds maximum limit")
        limits.append(requested)

    monkeypatch.setattr(resource, "getrlimit", lambda _: limits[-1])
    monkeypatch.setattr(resource, "setrlimit", set_limit)
    file_descriptors.raise_limit()
    assert limits[-1][0] == 16_384


@pytest.mark.parametrize(
    ("attributes", "expected"),
    [
        ({"type": "Battery"}, True),
        ({"type": "Battery", "scope": "System", "present": "1"}, True),
        ({"type": "Battery", "scope": "Device"}, False),
        ({"type": "Battery", "present": "0"}, False),
        ({"type": "UPS"}, False),
        ({"type": "Mains"}, False),
        ({}, False),
    ],
)
def test_only_a_system_battery_counts(
    attributes: dict[str, str], expected: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host_traits, "POWER_SUPPLIES", tmp_path)
    (tmp_path / "supply").mkdir()
    for name, text in attributes.items():
        (tmp_path / "supply" / name).write_text(text + "\n")
    assert host_traits.has_battery() is expected


def test_a_machine_without_power_supplies_has_no_battery(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_traits, "POWER_SUPPLIES", tmp_path / "none")
    monkeypatch.setattr(host_traits.psutil, "sensors_battery", (tmp_path / "none").stat)  # it lists the same folder
    assert host_traits.has_battery() is False
