"""File selection for a push."""

import os
import socket

import pytest

from meshnode.cluster.security.certificates import make_authority
from meshnode.errors import InvalidInput, TooLarge
from meshnode.shipping import collect_files
from meshnode.shipping.collect_files import gather


def paths(folder):
    files, _ = gather(folder)
    return [one.path for one in files]


def touch(folder, *names):
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text("x")


def test_secrets_environments_and_artifacts_are_excluded(tmp_path):
    touch(tmp_path, "app.py", "lib/tool.py", "data/dev.jsonl", "key.py")
    touch(tmp_path, "mesh.key", "lib/other.key", ".env", ".env.local", "server.pem", ".ssh/id", ".git/config")
    touch(tmp_path, "__pycache__/app.pyc", "my-env/pyvenv.cfg", "my-env/lib/x.py", "node_modules/x.js")
    touch(tmp_path, "node-data/identity.key", "node-data/raft/log/1.wal")
    (tmp_path / ".venv").symlink_to("/usr")  # often it lies elsewhere
    files, excluded = gather(tmp_path)
    assert [one.path for one in files] == ["app.py", "data/dev.jsonl", "key.py", "lib/tool.py"]
    assert {"mesh.key", ".env", ".git/", ".venv", "my-env/", "node-data/"} <= set(excluded)


def test_gitignore_applies_including_parent_folders(tmp_path):
    (tmp_path / ".git").mkdir()
    (tmp_path / ".gitignore").write_text("*.db\n/top.txt\n")
    app = tmp_path / "app"
    touch(app, "app.py", "runs.db", "top.txt", "logs/a.log", "logs/keep.log", "build/x")
    (app / ".gitignore").write_text("build/\n")
    (app / "logs" / ".gitignore").write_text("*.log\n!keep.log\n")
    assert paths(app) == ["app.py", "logs/keep.log", "top.txt"]


def test_meshnodeignore_takes_precedence(tmp_path):
    touch(tmp_path, "app.py", "big.bin", "public.pem", "data.db")
    (tmp_path / ".gitignore").write_text("*.db\n")
    (tmp_path / ".meshnodeignore").write_text("big.bin\n!public.pem\n!data.db\n")
    assert paths(tmp_path) == ["app.py", "data.db", "public.pem"]


def test_internal_link_is_sent_and_external_link_is_rejected(tmp_path):
    folder = tmp_path / "app"
    touch(folder, "app.py", "lib/a.py")
    (folder / "same.py").symlink_to("lib/a.py")
    assert paths(folder) == ["app.py", "lib/a.py", "same.py"]
    touch(tmp_path, "secret")
    (folder / "out").symlink_to("../secret")
    with pytest.raises(InvalidInput, match=r"'out' is a link to .*secret.*\.meshnodeignore"):
        gather(folder)
    (folder / ".meshnodeignore").write_text("out\n")
    assert "out" not in paths(folder)


def test_sockets_are_skipped_and_modes_preserved(tmp_path, monkeypatch):
    touch(tmp_path, "run.sh")
    (tmp_path / "run.sh").chmod(0o755)
    monkeypatch.chdir(tmp_path)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind("door")
        os.mkfifo("pipe")
        files, _ = gather(tmp_path)
    assert [(one.path, one.executable) for one in files] == [("run.sh", True)]


def test_oversized_app_is_rejected_before_reading(tmp_path):
    touch(tmp_path, "app.py")
    with (tmp_path / "weights.bin").open("wb") as file:
        file.truncate(2**40)  # has no blocks: to read it would take minutes
    with pytest.raises(TooLarge, match="the largest is 'weights"):
        gather(tmp_path)


def test_too_many_files_are_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(collect_files, "MAX_FILES", 3)
    touch(tmp_path, *"abcd")
    with pytest.raises(TooLarge, match="more than 3 files"):
        gather(tmp_path)


def test_missing_or_empty_folder_is_rejected(tmp_path):
    with pytest.raises(InvalidInput, match="no such folder"):
        gather(tmp_path / "nowhere")
    with pytest.raises(InvalidInput, match="no files to send"):
        gather(tmp_path)


def test_secrets_are_withheld_under_any_name_unless_included_by_exact_path(tmp_path, monkeypatch):
    monkeypatch.setenv("LOCAL_API_KEY", "not-needed")
    touch(tmp_path, ".env", "node/identity.key", "node/state")
    (tmp_path / "app.py").write_text("KEY = 'not-needed'")
    (tmp_path / "models.toml").write_text('[models.m]\nkey_file = "vendor.txt"')
    (tmp_path / "mesh.toml").write_text('variables_url = "redis://:pw@127.0.0.1"')
    (tmp_path / "vendor.txt").write_text("madeUp0123456789abc\n")
    (tmp_path / "notes.txt").write_text("the key is madeUp0123456789abc")
    (tmp_path / "old.txt").write_text("sk-made-up-0123456789\n")
    (tmp_path / "soft").symlink_to("node/state")
    (tmp_path / "hard").hardlink_to(tmp_path / ".env")
    make_authority(tmp_path / "authority")
    assert paths(tmp_path) == ["app.py", "models.toml"]
    (tmp_path / ".meshnodeignore").write_text("!*.txt\n!old.txt\n")
    assert paths(tmp_path) == ["app.py", "models.toml", "old.txt"]
