"""Results are the new and changed files, and saving them loses nothing."""

import hashlib

import pytest

from meshnode.errors import InvalidInput, StorageError
from meshnode.jobs import files
from meshnode.jobs.reader import ResultFile
from meshnode.shipping.project import scan_project


def entry(path, data):
    return ResultFile(path, len(data), hashlib.sha256(data).hexdigest())


def test_only_new_and_changed_regular_files_are_results(tmp_path, monkeypatch):
    for name in ("same", "changed", "deleted"):
        (tmp_path / name).write_text("old")
    project, _ = scan_project(tmp_path)
    (tmp_path / "deleted").unlink()
    (tmp_path / "__pycache__").mkdir()
    for name, text in {"changed": "new", "12:30.log": "", "__pycache__/a.pyc": "", "large": "x" * 20}.items():
        (tmp_path / name).write_text(text)
    (tmp_path / "link").symlink_to("changed")
    monkeypatch.setattr(files, "MAX_BYTES", 10)
    changed, left_out = files.changed_files(tmp_path, project)
    assert ([one.path for one in changed.files], left_out) == (["12:30.log", "changed"], 1)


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
