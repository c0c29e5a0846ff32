"""Results are the new and changed files, and saving them loses nothing."""

import hashlib
import os

import pytest

from meshnode.errors import InvalidInput, StorageError
from meshnode.jobs import changes, files
from meshnode.jobs.reader import ResultFile
from meshnode.shipping.project import scan_project


def entry(path, data):
    return ResultFile(path, len(data), hashlib.sha256(data).hexdigest())


def test_only_new_and_changed_regular_files_are_results(tmp_path, monkeypatch):
    (folder := tmp_path / "project").mkdir()
    for name in ("same", "changed", "deleted"):
        (folder / name).write_text("old")
    project, _ = scan_project(folder)
    (folder / "deleted").unlink()
    (folder / "__pycache__").mkdir()
    for name, text in {"changed": "new", "12:30.log": "", "__pycache__/a.pyc": "", "large": "x" * 20}.items():
        (folder / name).write_text(text)
    (folder / "link").symlink_to("changed")
    monkeypatch.setattr(changes, "MAX_BYTES", 10)
    found, others = changes.Scanner(tmp_path, project).changed_files()
    chosen = changes.within_limits({path: one.size for path, one in found.items()})
    assert (sorted(chosen), found.keys() - chosen) == (["project/12:30.log", "project/changed"], {"project/large"})
    assert list(others) == ["project/link"]


def test_a_file_that_is_written_again_with_its_submitted_content_is_a_result(tmp_path):
    (folder := tmp_path / "project").mkdir()
    for name in ("input.txt", "result.txt", ".env"):
        (folder / name).write_text("A=1\n")
        os.utime(folder / name, (1000, 1000))
    project, _ = scan_project(folder)
    for name in ("result.txt", ".env"):
        (folder / name).write_text("A=1\n")
    assert list(changes.Scanner(tmp_path, project).changed_files()[0]) == ["project/result.txt"]


@pytest.mark.parametrize("cache", ["{n}.json", "cache/{n}", "out/{n}.json", "{n}/entry", "c/{shard}/{n}/entry.json"])
def test_a_cache_does_not_displace_the_result(monkeypatch, cache):
    monkeypatch.setattr(changes, "MAX_FILES", 200)
    results = {"project/model.bin": 10**8, "project/out/best.json": 5000, "home/runs/1/scores.csv": 900}
    cached = {"project/" + cache.format(n=n, shard=n % 16): 2 for n in range(400)}
    chosen = changes.within_limits(results | cached)
    assert (len(chosen), results.keys() - chosen) == (200, set())


def test_saving_keeps_other_files_and_can_be_repeated(tmp_path):
    (tmp_path / "best.json").write_text("mine")
    (tmp_path / "link").symlink_to("absent")
    listed = [entry("a/empty", b""), entry("best.json", b"{}"), entry("link", b"abc")]
    for _ in range(2):
        saved = files.save_files(listed, [b"{", b"}ab", b"c"], tmp_path, "RUN")
        assert [path.name for path in saved.values()] == ["empty", "best.json", "link"]
    contents = {path.name: path.read_text() for path in tmp_path.rglob("*") if path.is_file()}
    assert contents == {"best.before-RUN.json": "mine", "best.json": "{}", "empty": "", "link": "abc"}
    assert (tmp_path / "link.before-RUN").is_symlink()
    (tmp_path / "best.json").write_text("edited")
    files.save_files(listed, [b"{}abc"], tmp_path, "RUN")
    assert [path.read_text() for path in files.backups_of(tmp_path / "best.json", "RUN")] == ["mine", "edited"]


@pytest.mark.parametrize("path", ["../outside", "a/../../outside", "/outside", ""])
def test_a_path_outside_the_folder_is_rejected(tmp_path, path):
    with pytest.raises(InvalidInput, match="outside its folder"):
        files.save_files([entry(path, b"x")], [b"x"], tmp_path / "out", "RUN")


def test_a_truncated_download_leaves_no_file(tmp_path):
    with pytest.raises(StorageError, match="incomplete"):
        files.save_files([entry("best.json", b"{}")], [b"{"], tmp_path, "RUN")
    assert not list(tmp_path.iterdir())


def test_saving_again_sets_aside_the_files_that_the_job_no_longer_has(tmp_path):
    (tmp_path / "mine").write_text("a")
    files.save_files([entry("a b.lock", b"1"), entry("db", b"1")], [b"11"], tmp_path, "RUN")
    (tmp_path / "db-wal").write_text("left by a viewer")
    files.save_files([entry("db", b"2")], [b"2"], tmp_path, "RUN")
    names = sorted(one.name for one in tmp_path.iterdir() if one.is_file())
    assert names == ["a b.before-RUN.lock", "db", "db.before-RUN", "db.before-RUN-wal", "mine"]
