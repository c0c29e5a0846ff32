"""Post-import hooks."""

from __future__ import annotations

import importlib
import sys
from pathlib import Path

import pytest

from meshnode.core.import_hooks import when_imported


@pytest.fixture
def package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    (tmp_path / "late_package.py").write_text("loaded = True\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "late_package", raising=False)
    return "late_package"


def test_a_hook_runs_after_import_or_immediately_if_imported(package: str) -> None:
    finders = list(sys.meta_path)
    seen: list[bool] = []
    for _ in range(2):
        when_imported(package, lambda: seen.append(sys.modules[package].loaded))
    when_imported(package, lambda: seen.append(False))()  # stopped before
    importlib.import_module("colorsys")
    assert seen == []
    importlib.import_module(package)
    assert seen == [True, True]
    when_imported(package, lambda: seen.append(True))
    assert seen == [True, True, True]
    assert sys.meta_path == finders


def test_a_hook_survives_a_failed_import(package: str, tmp_path: Path) -> None:
    seen: list[int] = []
    stop = when_imported("later_package", lambda: seen.append(1))
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("later_package")
    (tmp_path / "later_package.py").touch()
    importlib.invalidate_caches()
    importlib.import_module("later_package")
    assert seen == [1]
    stop()
    del sys.modules["later_package"]
