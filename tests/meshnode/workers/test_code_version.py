"""The inputs to an app's version."""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path

import pytest

from meshnode.programs.app import load_app
from meshnode.workers.code_version import loaded_version

APP = "import meshnode, helping\napp = meshnode.App()\n"


def version_of(directory: Path, monkeypatch: pytest.MonkeyPatch, *, helping: str, since: float | None = None) -> str:
    """Return the version of an app with old mtimes that imports `helping`."""
    directory.mkdir(exist_ok=True)
    for name, text in (("own.py", APP), ("helping.py", helping)):
        (directory / name).write_text(text)
        os.utime(directory / name, (1e9, 1e9))
    with monkeypatch.context() as patched:
        patched.setattr(sys, "modules", {name: one for name, one in sys.modules.items() if not is_test_module(one)})
        patched.setattr(sys, "path", [str(directory), *sys.path])
        load_app(f"{directory}/own.py:app")
        return loaded_version(time.time() if since is None else since)


def is_test_module(module: object) -> bool:
    return (getattr(module, "__file__", None) or "").startswith(str(Path(__file__).parents[2]))


def test_version_is_independent_of_location(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    here = version_of(tmp_path / "here", monkeypatch, helping="a = 1\n")
    assert here
    assert version_of(tmp_path / "there", monkeypatch, helping="a = 1\n") == here


def test_changed_import_changes_the_version(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    before = version_of(tmp_path / "app", monkeypatch, helping="a = 1\n")
    assert version_of(tmp_path / "app", monkeypatch, helping="a = 2\n") != before


def test_file_modified_during_loading_gives_a_unique_version(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    versions = {version_of(tmp_path / "app", monkeypatch, helping="a = 1\n", since=0.0) for _ in range(2)}
    assert len(versions) == 2


def test_package_upgrade_changes_the_version(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    found = set()
    for release in ("1.0", "1.0", "1.1"):
        monkeypatch.setattr("importlib.metadata.version", lambda name, release=release: f"{name} {release}")
        found.add((release, version_of(tmp_path / "app", monkeypatch, helping="def later():\n    import structlog\n")))
    assert len(found) == len({version for _, version in found}) == 2
