"""A job gets its submitter's settings and file times, and its host's downloads."""

import errno
import os
import random
import subprocess
import sys

import pytest

from meshnode.errors import InvalidInput
from meshnode.jobs.downloads import MAX_COPIED_BYTES, link_downloads, trim_downloads
from meshnode.jobs.request import package
from meshnode.jobs.workspace import SEED_VARIABLE, STARTUP
from meshnode.shipping.imports import find_imports
from tests.meshnode.jobs.lab import log_of
from tests.meshnode.shipping.wheels import write_files

KEY = "sk-proj-" + "4f9a8b7c" * 6


def test_named_settings_are_passed_and_secrets_are_not(tmp_path, monkeypatch):
    settings = {"EVAL_LIMIT": "3", "split": "dev", "IN_SHELL": "", "IN_DOTENV": "new", "APP_TOP_K": "5"}
    others = {"UNNAMED": "1", "DB_PIN": "4711", "JUDGE": KEY, "OPENAI_BASE_URL": "http://localhost/v1"}
    for name, value in (settings | others | {"GIVEN": "shell", "PYTHONPATH": f"/elsewhere:{tmp_path}/src"}).items():
        monkeypatch.setenv(name, value)
    files = {
        "job.py": "names = 'EVAL_LIMIT', 'split', 'HOME', 'DB_PIN', 'JUDGE', 'OPENAI_BASE_URL', 'GIVEN'",
        "config.py": "class S(BaseSettings, env_prefix='app_'):\n    top_k: int = 1",
        "run.sh": "echo ${IN_SHELL:-x}",
        ".env": f"IN_DOTENV=old\nINDEXER_API_KEY={KEY}1\nSEARCH_KEY=tvly-4f9a8b7c6d5e4f3a",
    }
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    packed = package(["job.py"], write_files(tmp_path, files), {"env": {"GIVEN": "flag"}})
    assert packed.request.env == settings | {"GIVEN": "flag", "PYTHONPATH": "src"}
    assert packed.withheld == ["DB_PIN", "JUDGE", "OPENAI_BASE_URL"]
    assert packed.request.project.key_names == ["INDEXER_API_KEY", "JUDGE"]


@pytest.mark.parametrize("command", [["job.py"], ["sh", "run.sh"], ["python", "-m", "app.main"]])
def test_importing_a_withheld_file_is_refused(tmp_path, command):
    files = {"job.py": "from app import main", "run.sh": "python job.py", "app/main.py": "", "app/rows.py": repr(KEY)}
    assert package(command, write_files(tmp_path, files), {}).excluded == ["app/rows.py"]
    with pytest.raises(InvalidInput, match=r"imports app/rows\.py, which is withheld"):
        package(command, write_files(tmp_path, {"app/main.py": "def f():\n    from .rows import A"}), {})


def test_importing_an_ignored_file_is_refused(tmp_path):
    with pytest.raises(InvalidInput, match=r"add !local\.py"):
        package(["job.py"], write_files(tmp_path, {"job.py": "import local", "local.py": "", ".gitignore": "l*"}), {})


@pytest.mark.parametrize("name", ["job.py", "job.ipynb"])
def test_imports_are_found_among_any_bytes(tmp_path, name):
    generator, pieces = random.Random(1), [b"import ", b"from ", b"." * 9, b"a" * 99, b"\n", b"\xff", b"%", b" ", b"("]
    for _ in range(200):
        (tmp_path / name).write_bytes(b"import first\n" + b"".join(generator.choices(pieces, k=12)))
        assert "first" in find_imports(tmp_path, [name], [name]).modules


def test_jobs_share_downloads_within_a_bound_but_no_logins(tmp_path, monkeypatch):
    monkeypatch.setattr("meshnode.jobs.downloads.MAX_COPIED_BYTES", 50)
    owned = {"hub/models--a--b/blobs/weights": "x" * 99, "token": "private", "nltk/corpora/stopwords/english": "the"}
    monkeypatch.setenv("HF_HOME", str(owner := write_files(tmp_path / "owner", owned)))
    monkeypatch.setenv("NLTK_DATA", str(owner / "nltk"))
    for job in ("old", "new"):
        link_downloads(tmp_path / "shared", tmp_path / job, lambda _: False)
        hub = write_files(tmp_path / job / "home/.cache/huggingface/hub", {f"models--{job}/blobs/weights": "x" * 10})
    assert (tmp_path / "new/home/nltk_data/corpora/stopwords/english").read_text() == "the"
    assert not (hub.parent / "token").exists()
    os.utime(hub / "models--old/blobs/weights", (1, 1))
    trim_downloads(tmp_path / "shared", 15)
    assert sorted(one.parts[-3] for one in hub.glob("*/blobs/weights")) == ["models--a--b", "models--new"]


def test_a_job_reads_the_users_shared_blobs_and_never_changes_that_cache(tmp_path, monkeypatch):
    monkeypatch.setattr("meshnode.jobs.downloads.MAX_COPIED_BYTES", 0)
    files = {"blobs/ab/abcd": "weights", "models--a--b/refs/main": "1", "models--a--b/blobs/f.incomplete": "half"}
    monkeypatch.setenv("HF_HUB_CACHE", str(owned := write_files(tmp_path / "owned", files)))
    (owned / "models--a--b/blobs/e").symlink_to("../../blobs/ab/abcd")
    (owned / "models--a--b/snapshots/1").mkdir(parents=True)
    (owned / "models--a--b/snapshots/1/model").symlink_to("../../blobs/e")
    before = {path: path.is_file() and path.read_text() for path in owned.rglob("*")}
    (tmp_path / "shared/hub").mkdir(parents=True)
    (tmp_path / "shared/hub/models--a--b").symlink_to(owned / "models--a--b")  # as an earlier release left it
    link_downloads(tmp_path / "shared", tmp_path / "job", lambda _: False)
    hub = tmp_path / "job/home/.cache/huggingface/hub"
    model = hub / "models--a--b/snapshots/1/model"
    assert model.read_text() == "weights"
    model.resolve().unlink()
    write_files(hub, {"models--a--b/refs/main": "2", "models--a--b/blobs/f.incomplete": "", "blobs/cd/cdef": "x" * 99})
    trim_downloads(tmp_path / "shared", 50)
    assert not (hub / "blobs/cd/cdef").exists()
    assert {path: path.is_file() and path.read_text() for path in owned.rglob("*")} == before


@pytest.fixture
def users_model(tmp_path, monkeypatch):
    """A model with a small and a large file, in the cache of the host's user."""
    files = {"blobs/config": "{}", "blobs/weights": "w" * (MAX_COPIED_BYTES + 1), "refs/main": "1"}
    model = write_files(tmp_path / "owned/models--a--b", files)
    (model / "snapshots/1").mkdir(parents=True)
    for name in ("config", "weights"):
        (model / "snapshots/1" / name).symlink_to(f"../../blobs/{name}")
        os.utime(model / "blobs" / name, (1, 1))
    os.utime(model / "refs/main", (1, 1))
    monkeypatch.setenv("HF_HUB_CACHE", str(model.parent))
    monkeypatch.setenv("HF_HOME", str(tmp_path / "unused"))  # or the tester's own models would be mirrored too
    return model


def test_a_jobs_edit_or_newer_revision_reaches_neither_the_user_nor_the_next_job(tmp_path, users_model):
    link_downloads(tmp_path / "shared", tmp_path / "first", lambda _: False)
    mirror = write_files(tmp_path / "shared/hub/models--a--b", {"snapshots/1/config": "[]", "refs/main": "2"})
    link_downloads(tmp_path / "shared", tmp_path / "second", lambda _: False)
    for model in (users_model, mirror):
        assert [(model / name).read_text() for name in ("snapshots/1/config", "refs/main")] == ["{}", "1"]
    assert (mirror / "snapshots/1/weights").samefile(users_model / "blobs/weights")


@pytest.mark.slow
def test_a_job_deletes_no_file_of_the_users_through_a_symbolic_link(tmp_path, users_model, monkeypatch):
    def cross_device(*_):
        raise OSError(errno.EXDEV, "")

    monkeypatch.setattr("pathlib.Path.hardlink_to", cross_device)
    link_downloads(tmp_path / "shared", tmp_path / "job", lambda _: False)
    script = """
import huggingface_hub, pathlib
snapshot = pathlib.Path("shared/hub/models--a--b/snapshots/1").resolve()
blobs = frozenset(file.resolve() for file in snapshot.iterdir())  # as version 0.36 finds them
huggingface_hub.DeleteCacheStrategy(0, blobs, frozenset(), frozenset(), frozenset([snapshot])).execute()
"""
    variables = {"PYTHONPATH": str(STARTUP), SEED_VARIABLE: "1"}
    subprocess.run([sys.executable, "-c", script], cwd=tmp_path, env=variables, check=True)
    assert os.listdir(tmp_path / "shared/hub/models--a--b/blobs") == ["weights"]
    assert sorted(os.listdir(users_model / "blobs")) == ["config", "weights"]


async def test_files_keep_their_times_and_a_database_loses_an_earlier_journal(lab):
    os.utime(write_files(lab.folder / "project", {"runs/a": ""}) / "runs/a", (100, 100))
    os.utime(lab.folder / "project/runs", (200, 200))
    script = """
import os, sys
open("a.db", "w").write("rows")
if not os.path.exists("step"):
    open("step", "w").write("1"), open("a.db-wal", "w").write("old"), os.utime("step", (300, 300)), sys.exit(1)
print(*map(os.path.getmtime, ("runs/a", "runs", "step")))
"""
    job = await lab.submit(await lab.start("a"), script, keep=["step"])
    await job.wait()
    assert "a.db-wal" in await job.download(out := lab.folder / "out")
    await job.resume()
    await job.wait()
    assert list(await job.download(out)) == ["a.db", "step"]
    assert "100.0 200.0 300.0" in await log_of(job)
    assert ((out / "step").stat().st_mtime, (out / "a.db-wal").exists()) == (300, False)
