"""Cleanup of stale socket directories."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from meshnode.core.host.socket_directories import socket_directory

MAKE = (
    "from meshnode.core.host.socket_directories import socket_directory; print(socket_directory(), flush=True); input()"
)


def test_a_start_removes_the_folders_of_killed_nodes_only(monkeypatch: pytest.MonkeyPatch) -> None:
    with tempfile.TemporaryDirectory(prefix="mn-", dir="/tmp") as folder:  # sockets have short names
        monkeypatch.setenv("TMPDIR", folder)
        monkeypatch.setattr(tempfile, "tempdir", folder)
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        with (
            subprocess.Popen([sys.executable, "-c", MAKE], **pipes) as killed,  # type: ignore[call-overload]
            subprocess.Popen([sys.executable, "-c", MAKE], **pipes) as living,  # type: ignore[call-overload]
        ):
            left, used = (Path(process.stdout.readline().strip()) for process in (killed, living))
            killed.kill()
            killed.wait()
            of_others = Path(folder, "meshnode-notes")
            of_others.mkdir()
            (link := Path(folder, "meshnode-link")).symlink_to(left)
            own = Path(socket_directory())
            assert not left.exists()
            assert {own, used, of_others, link} == set(Path(folder).iterdir())
            living.communicate("\n")
