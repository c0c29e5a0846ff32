"""The log's writer thread: closing, encoding errors, descriptors, and a disk that hangs."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from meshnode.errors import StorageError
from meshnode.state.wal.disk import OsDisk
from meshnode.state.wal.log import open_log
from tests.support.waiting import until


async def test_entries_appended_while_the_log_closes_are_written(tmp_path: Path) -> None:
    log, _ = open_log(tmp_path, "mesh", "node")
    log.append([(1, 1, 0, b"x")])
    await log.sync()
    log.append([(2, 1, 0, b"x")])
    in_flight = log.sync()
    await asyncio.sleep(0)
    closing = asyncio.ensure_future(log.close())
    await asyncio.sleep(0)
    log.append([(3, 1, 0, b"x")])
    await asyncio.wait_for(asyncio.gather(in_flight, log.sync(), closing), 60)
    log, recovered = open_log(tmp_path, "mesh", "node")
    assert len(recovered.entries) == 3
    await log.close()


async def test_encoding_error_fails_the_waiters(tmp_path: Path) -> None:
    log, _ = open_log(tmp_path, "mesh", "node")
    for index in range(1, 4):
        log.append([(index, 1, 0, b"x")])
        await log.sync()
    log.set_hard_state(1, "caf\udce9")  # as a name in Latin-1 comes from the command line
    with pytest.raises(StorageError, match="surrogates not allowed"):
        await asyncio.wait_for(log.sync(), 60)
    await log.close()


def test_log_can_move_to_another_event_loop(tmp_path: Path) -> None:
    log, _ = open_log(tmp_path, "mesh", "node")

    async def write() -> None:
        for _ in range(3):
            log.append([(log.next_index, 1, 0, b"x")])
            await asyncio.wait_for(log.sync(), 60)

    first, second = asyncio.new_event_loop(), asyncio.new_event_loop()
    first.run_until_complete(write())
    second.run_until_complete(write())
    first.run_until_complete(log.close())
    first.close()
    second.close()
    assert log.durable_index == 6


def test_double_close_spares_a_reused_descriptor(tmp_path: Path) -> None:
    file = OsDisk().create(tmp_path / "file")
    file.close()
    other = os.open(tmp_path / "file", os.O_RDONLY)  # reuses the descriptor number
    file.close()
    os.close(other)


async def test_a_closed_log_leaves_no_descriptor_open(tmp_path: Path) -> None:
    before = len(os.listdir("/proc/self/fd"))  # garbage collection may close some of earlier tests
    for term in range(3):
        log, _ = open_log(tmp_path, "mesh", "node")
        for _ in range(3):
            log.append([(log.next_index, term, 0, b"x")])
            await log.sync()
        await log.close()
    assert len(os.listdir("/proc/self/fd")) <= before


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A dedicated file system that can be frozen."""
    image, folder = tmp_path / "image", tmp_path / "disk"
    folder.mkdir()
    image.write_bytes(bytes(32 << 20))
    try:
        subprocess.run(["mkfs.ext4", "-q", image], check=True, capture_output=True, timeout=30)
        subprocess.run(["mount", "-o", "loop", image, folder], check=True, capture_output=True, timeout=30)
    except (OSError, subprocess.CalledProcessError) as error:
        pytest.skip(f"needs a right to mount, a loop device and ext4: {error}")
    yield folder
    subprocess.run(["umount", folder], check=True, timeout=30)


@contextmanager
def frozen(folder: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Freeze the file system, and yield a watchdog that thaws it if the test hangs."""
    subprocess.run(["fsfreeze", "--freeze", folder], check=True, timeout=30)
    rescue = subprocess.Popen(["sh", "-c", 'sleep 20; fsfreeze --unfreeze "$0"', folder], start_new_session=True)
    try:
        yield rescue
    finally:
        os.killpg(rescue.pid, signal.SIGKILL)
        rescue.wait()
        subprocess.run(["fsfreeze", "--unfreeze", folder], check=True, timeout=30)


async def test_a_frozen_file_system_does_not_hold_the_loop(small_disk: Path) -> None:
    log, _ = open_log(small_disk / "log", "mesh", "node")
    for _ in range(3):
        log.append([(log.next_index, 1, 0, b"x")])
        await log.sync()
    with frozen(small_disk) as rescue:
        log.append([(log.next_index, 1, 0, b"x")])
        synced = log.sync()
        await until(lambda: log.sync_age_s() > 0.04, "the write to hang")
        assert not synced.done()
        assert rescue.poll() is None
    await synced
    await log.close()


async def test_cancelling_close_while_the_disk_hangs_loses_no_entry(small_disk: Path) -> None:
    log, _ = open_log(small_disk / "log", "mesh", "node")
    for index in range(1, 6):
        log.append([(index, 1, 0, b"x")])
        await log.sync()
    with frozen(small_disk):
        log.append([(6, 1, 0, b"x")])
        synced = log.sync()
        await asyncio.sleep(0)
        closing = asyncio.ensure_future(log.close())
        await asyncio.sleep(0)
        closing.cancel()
        await asyncio.sleep(0)
    with suppress(asyncio.CancelledError):
        await closing
    await synced
    log, recovered = open_log(small_disk / "log", "mesh", "node")
    assert (len(recovered.entries), recovered.torn) == (6, None)
    await log.close()
