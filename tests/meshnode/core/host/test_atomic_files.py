"""The atomic file writer."""

import os
from pathlib import Path

import pytest

from meshnode.core.host.atomic_files import AtomicFile, write_atomic


@pytest.fixture
def old(tmp_path):
    path = tmp_path / "old"
    path.write_bytes(b"old")
    return path


@pytest.mark.parametrize("durable", [True, False])
def test_a_file_is_created_and_replaced_without_leftovers(durable, tmp_path):
    path = tmp_path / ("n" * 255)
    for content in (b"first", b"", b"x" * 100_000):
        write_atomic(path, content, durable=durable)
        assert path.read_bytes() == content
    assert list(tmp_path.iterdir()) == [path]


def test_a_failed_replacement_changes_nothing(tmp_path):
    folder = tmp_path / "folder"
    folder.mkdir()
    (folder / "in it").write_bytes(b"old")
    with pytest.raises(OSError, match="directory"):
        write_atomic(folder, b"new")
    assert (folder / "in it").read_bytes() == b"old"
    assert list(tmp_path.iterdir()) == [folder]
    with pytest.raises(FileNotFoundError):
        write_atomic(tmp_path / "nowhere" / "kept", b"new")


def test_uncommitted_content_is_discarded(old):
    with AtomicFile(old) as pending:
        pending.file.write(b"new")
        pending.flush()
    with pytest.raises(FileExistsError):
        write_atomic(old, b"new", overwrite=False)
    assert [path.read_bytes() for path in old.parent.iterdir()] == [b"old"]


def test_the_mode_is_preserved_or_owner_only(old):
    old.chmod(0o660)
    write_atomic(old, b"new", mode=None)
    assert old.stat().st_mode & 0o777 == 0o660
    write_atomic(old, b"secret")
    assert old.stat().st_mode & 0o777 == 0o600


def test_a_symlink_is_followed_and_a_hard_link_keeps_the_old_content(old, tmp_path):
    (tmp_path / "latest").symlink_to("old")
    (tmp_path / "backup").hardlink_to(old)
    write_atomic(tmp_path / "latest", b"new")
    assert (tmp_path / "latest").is_symlink()
    assert (old.read_bytes(), (tmp_path / "backup").read_bytes()) == (b"new", b"old")


def test_streams_are_written_directly(old, tmp_path):
    os.mkfifo(fifo := tmp_path / "fifo")
    with os.fdopen(os.open(fifo, os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        write_atomic(fifo, b"new")
        assert reader.read() == b"new"
    assert fifo.is_fifo()
    with old.open("ab") as log:
        write_atomic(Path(f"/dev/fd/{log.fileno()}"), b", new")
    assert old.read_bytes() == b"old, new"
