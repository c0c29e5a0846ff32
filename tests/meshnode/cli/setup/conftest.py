"""A temporary home, and service managers that only record their calls. Nothing is installed on this machine."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

from meshnode.cli.setup import service
from meshnode.core.host import setup_advice


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The home of a user other than root. Its name needs escaping. Calls to the managers go to `calls` in it."""
    (home := tmp_path / "100% of ö").mkdir()
    (programs := tmp_path / "bin").mkdir()
    for name in ("systemctl", "loginctl", "launchctl"):
        (programs / name).write_text(f'#!/bin/sh\necho {name} "$@" >>"$HOME/calls"\n')
        (programs / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{programs}:{os.environ['PATH']}")
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setenv("MESHNODE_RUNTIME_DIR", str(tmp_path / "run"))
    for name in ("XDG_CONFIG_HOME", "XDG_STATE_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(service, "SYSTEMD_RUNNING", tmp_path)
    monkeypatch.setattr(service, "SYSTEM_UNITS", tmp_path / "system")
    monkeypatch.setattr(setup_advice, "_is_started_by_hand", False)  # another test may have run `start` here
    monkeypatch.chdir(home)
    with mock.patch.dict(os.environ):  # `up` adds the saved variables to it
        yield home
