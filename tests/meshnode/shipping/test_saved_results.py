"""A job does not ship the results that were saved from an earlier one."""

from __future__ import annotations

import hashlib
from pathlib import Path

import pytest

from meshnode.jobs.files import save_files
from meshnode.jobs.reader import ResultFile
from meshnode.jobs.request import package


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    Path("tune.py").write_text("open('best.json', 'w')")


def download(folder: str, content: bytes = b"1") -> None:
    file = ResultFile(path="best.json", size=len(content), sha256=hashlib.sha256(content).hexdigest())
    save_files([file], [content], Path(folder), "run")


def shipped(*arguments: str, out: str | None = None) -> list[str]:
    packed = package(["tune.py", *arguments], None, {}, out=out and Path(out))
    return [one.path for one in packed.request.project.files if one.path != "tune.py"]


def test_results_and_their_backups_stay_behind_but_the_users_files_go() -> None:
    download("results")
    download("results", b"2")
    Path("results/notes.txt").write_text("mine")
    assert shipped() == ["results/notes.txt"]
    Path("results/best.json").write_text("edited")
    assert shipped() == ["results/best.json", "results/notes.txt"]


def test_results_elsewhere_may_be_the_next_jobs_input() -> None:
    download("data")
    download(".")
    assert shipped(out=".") == ["best.json", "data/best.json"]
    assert shipped(out="data") == ["best.json"]


@pytest.mark.parametrize(("file", "line"), [("tune.py", "open('results/best.json')"), (".meshnodeignore", "!results/")])
def test_a_result_that_the_job_names_is_shipped(file: str, line: str) -> None:
    download("results")
    assert shipped("--init=results/best.json") == ["results/best.json"]
    Path(file).write_text(line)
    assert shipped() == ["results/best.json"]
