"""The order of docker/up's commands, recorded by a stand-in for Docker. tests/docker uses a real engine."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.commands import ROOT

DOCKER = """#!/bin/sh
case "$*" in
    "compose ps"*) printf 'c1\\nc2\\nc3\\n' ;;
    *"meshnode status --json") echo '{"leader": "aa"}' ;;
    *"meshnode invite"*) echo "meshnode join TOKEN" ;;
    *"meshnode leave --json") echo "leave $2" >>"$CALLS"; echo "$LEFT"; exit "$LEAVE_CODE" ;;
    "compose up"* | rm*) echo "$1 $4" >>"$CALLS" ;;
esac
"""
RETIRED = ["compose --scale", "leave c2", "rm c2", "leave c3", "rm c3", "compose --scale"]


@pytest.mark.parametrize(
    ("count", "leave_code", "left", "expected", "code"),
    [
        (3, 0, "", RETIRED[:1], 0),
        (1, 137, '{"left": "c"}', RETIRED, 0),
        (1, 1, "", RETIRED[:2], 1),
        (1, 137, '{"left": "c", "keeps_vote": true}', RETIRED[:2], 1),
        (1, 137, "", RETIRED[:2], 1),
    ],
    ids=["unchanged", "scaled down", "leave fails", "no handover", "no report"],
)
def test_surplus_containers_are_retired_before_they_are_removed(
    tmp_path: Path, count: int, leave_code: int, left: str, expected: list[str], code: int
) -> None:
    for name in ("up", "retire", "compose"):
        shutil.copy(ROOT / "docker" / name, tmp_path)
    for name, text in (("docker", DOCKER), ("mesh.key", "key"), ("node.token", "token")):
        (tmp_path / name).write_text(text)
    (tmp_path / "docker").chmod(0o755)
    calls = tmp_path / "calls"
    environment = {"PATH": f"{tmp_path}:{os.defpath}", "CALLS": str(calls), "LEAVE_CODE": str(leave_code), "LEFT": left}
    done = subprocess.run(["sh", str(tmp_path / "up"), str(count)], env=environment, capture_output=True, timeout=60)
    assert (done.returncode, calls.read_text().splitlines()) == (code, expected), done.stderr
