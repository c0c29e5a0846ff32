"""A command is resolved as its user means it, or rejected before anything is sent."""

import pytest

from meshnode.errors import InvalidInput, TooLarge
from meshnode.jobs.request import package

KEY = "tvly-4f9a8b7c6d5e4f3a"


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    for name in ("tune.py", "src/other.py", "plain.sh", "tool", "ignored.py", "book.ipynb", "../beside/far.py"):
        (file := tmp_path / "project" / name).parent.mkdir(parents=True, exist_ok=True)
        file.write_text("")
    monkeypatch.chdir(tmp_path / "project")
    (tmp_path / "project/tool").chmod(0o755)
    (tmp_path / "project/.gitignore").write_text("ignored.py")


@pytest.mark.parametrize(
    ("given", "command", "folder"),
    [
        ("tune.py --fast", "tune.py --fast", "project"),
        ("python3 ./src/other.py", "src/other.py", "project"),
        ("../beside/far.py", "far.py", "beside"),
        ("plain.sh 1", "bash plain.sh 1", "project"),
        ("tool", "./tool", "project"),
        ("python -m src.other", "python -m src.other", "project"),
        ("/bin/echo tune.py", "/bin/echo tune.py", "project"),
    ],
)
def test_a_command_is_relative_to_the_shipped_folder(given, command, folder):
    packed = package(given.split(), None, {})
    assert (packed.request.command, packed.folder.name) == (command.split(), folder)


@pytest.mark.parametrize(
    ("command", "options", "message"),
    [
        ([], {}, "needs a command"),
        (["missing.py"], {}, "no such script"),
        (["python", "missing.py"], {}, "no such script"),
        (["./missing"], {}, "no such file"),
        (["ignored.py"], {}, "not among the job's files"),
        (["book.ipynb", "1"], {}, "takes no arguments"),
        (["tune.py", "a\0"], {}, "NUL"),
        (["tune.py", "caf\udce9"], {}, "UTF-8"),
        (["tune.py"], {"secrets": {"SEARCH": "caf\udce9" * 3}}, "UTF-8"),
        (["tune.py"], {"tags": {"caf\udce9": "yes"}}, "UTF-8"),
        (["tune.py", "x" * 200_000], {}, "128 KiB"),
        (["tune.py"], {"env": {"A B": ""}}, "cannot name a variable"),
        (["tune.py"], {"name": "last"}, "cannot name a run"),
        (["tune.py"], {"budget_usd": 0}, "above 0"),
        (["tune.py"], {"timeout_s": float("nan")}, "above 0"),
        (["tune.py"], {"restart": "sometimes"}, "restart"),
        (["tune.py"], {"color": "red"}, "color"),
    ],
)
def test_bad_input_is_rejected(command, options, message):
    with pytest.raises((InvalidInput, TooLarge), match=message):
        package(command, None, options)


def test_a_file_that_holds_a_secret_of_the_job_is_not_shipped(tmp_path):
    (tmp_path / "project/notes.txt").write_text(f"my key is {KEY}")
    packed = package(["tune.py"], None, {"secrets": {"SEARCH": KEY}})
    assert packed.excluded[0] == "notes.txt"
    assert KEY not in repr(packed)


def test_a_home_folder_needs_confirmation_and_never_includes_the_state(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(home := tmp_path / "project"))
    (home / ".local/state/meshnode").mkdir(parents=True)
    (home / ".local/state/meshnode/runs.db").write_text("")
    (home / ".meshnodeignore").write_text("!.local/**")
    with pytest.raises(InvalidInput, match="confirm with --folder"):
        package(["tune.py"], None, {})
    assert ".local/state/meshnode/" in package(["tune.py"], home, {}).excluded


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [("plain.sh", b"ls\r\n", "CRLF"), ("tool", b"#!/bin/sh\r\n", "CRLF"), ("tune.py", "a".encode("utf-16"), "UTF-16")],
)
def test_a_script_that_cannot_run_as_windows_saved_it_is_explained(tmp_path, name, content, message):
    (tmp_path / "project" / name).write_bytes(content)
    with pytest.raises(InvalidInput, match=message):
        package([name], None, {})


@pytest.mark.parametrize("path", ["", "/etc/passwd", "..", "../../other", "~/../..", "../owner", "a\nb"])
def test_a_kept_path_must_be_the_jobs_own(tmp_path, path):
    with pytest.raises(InvalidInput, match="cannot keep"):
        package(["true"], tmp_path, {"keep": [path]})


def test_a_kept_path_of_this_machine_is_named_as_in_the_job(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    (folder := tmp_path / "work").mkdir()
    keep = [str(folder / "state"), str(tmp_path / "index"), "../results"]
    assert package(["true"], folder, {"keep": keep}).request.keep == ["./state", "~/index", "../results"]
