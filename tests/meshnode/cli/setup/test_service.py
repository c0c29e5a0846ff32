"""The files and calls with which `--service` installs a node."""

from __future__ import annotations

import os
import plistlib
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

from meshnode.cli.setup import commands, service
from meshnode.cli.setup.background import NODE_COMMAND
from meshnode.cli.setup.service import LaunchdService, SystemdService
from meshnode.cli.setup.settings import node_config
from meshnode.core.host.saved_mesh import SavedMesh, mesh_directory
from meshnode.errors import ConfigError, MeshError

KEY = 'made-up "$key` \\ 100%'


@pytest.fixture
def saved(home: Path, monkeypatch: pytest.MonkeyPatch) -> SavedMesh:
    monkeypatch.setenv("OPENAI_API_KEY", KEY)
    monkeypatch.setenv("UNRELATED_PASSWORD", "not for the node")
    saved = SavedMesh(mesh_directory(), {"providers": ["openai"]})
    saved.save()
    return saved


@pytest.mark.parametrize("uid", [1000, 0])
def test_systemd_accepts_the_unit(saved: SavedMesh, home: Path, monkeypatch: pytest.MonkeyPatch, uid: int) -> None:
    if shutil.which("systemd-analyze") is None:
        pytest.skip("systemd-analyze is missing; install systemd")
    monkeypatch.setattr(os, "geteuid", lambda: uid)
    monkeypatch.setattr(service, "is_shared", lambda _: bool(uid))
    unit = SystemdService(saved)
    unit.install(NODE_COMMAND, node_config(saved))
    assert (f"ConditionHost=|{os.uname().nodename}\n" in unit.file.read_text()) == bool(uid)
    assert unit.file.parent == (home / ".config/systemd/user" if uid else service.SYSTEM_UNITS)
    command = ["systemd-analyze", "verify", "--man=no", "--generators=no", str(unit.file)]
    checked = subprocess.run(command, capture_output=True, text=True)
    assert (checked.returncode, [line for line in checked.stderr.splitlines() if unit.name in line]) == (0, [])

    variables = saved.directory / "service.env"
    script = '. "$0"; printf %s "$OPENAI_API_KEY|$UNRELATED_PASSWORD|$MESHNODE_MESH_DIR"'
    read = subprocess.run(["/bin/sh", "-c", script, variables], env={}, capture_output=True, text=True)
    assert (read.stdout, variables.stat().st_mode & 0o777) == (f"{KEY}||{saved.directory}", 0o600)
    assert "made-up" not in unit.file.read_text()

    unit.uninstall()
    systemctl = "systemctl --user" if uid else "systemctl"
    assert (home / "calls").read_text().splitlines() == [
        f"{systemctl} daemon-reload",
        f"{systemctl} enable --now meshnode-node.service",
        *(["loginctl --no-ask-password enable-linger"] if uid else []),
        f"{systemctl} disable --now meshnode-node.service",
        f"{systemctl} daemon-reload",
    ]
    assert not unit.file.exists()
    assert not variables.exists()


def test_the_launch_agent_is_a_private_property_list(saved: SavedMesh, home: Path) -> None:
    agent = LaunchdService(saved)
    agent.install(NODE_COMMAND, node_config(saved))
    content = plistlib.loads((home / "Library/LaunchAgents/meshnode-node.plist").read_bytes())
    assert (content["Label"], content["ProgramArguments"]) == ("meshnode-node", list(NODE_COMMAND))
    assert (content["EnvironmentVariables"]["OPENAI_API_KEY"], agent.file.stat().st_mode & 0o777) == (KEY, 0o600)
    assert content["StandardErrorPath"] == str(saved.log_file)
    agent.uninstall()
    assert (home / "calls").read_text().splitlines() == [
        f"launchctl bootstrap gui/{os.getuid()} {agent.file}",
        f"launchctl bootout gui/{os.getuid()}/meshnode-node",
    ]
    assert not agent.file.exists()


def test_a_failed_installation_leaves_no_unit(saved: SavedMesh, tmp_path: Path) -> None:
    (tmp_path / "bin/systemctl").write_text("#!/bin/sh\necho Failed to connect to bus >&2; exit 1\n")
    unit = SystemdService(saved)
    with pytest.raises(MeshError, match=r"Failed to connect to bus.*leave out --service"):
        unit.install(NODE_COMMAND, node_config(saved))
    assert not unit.file.exists()


def test_a_machine_without_systemd_is_told_the_alternative(saved: SavedMesh, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "SYSTEMD_RUNNING", saved.directory / "missing")
    with pytest.raises(ConfigError, match="meshnode up --foreground"):
        SystemdService(saved).check_available()


@pytest.mark.parametrize("failing", ["*", "*stop*"])
@pytest.mark.parametrize("line", ["restart", "down", "down --leave --force", "up --tag a=b", "up --unset service"])
def test_a_service_manager_that_refuses_changes_nothing(
    saved: SavedMesh, home: Path, tmp_path: Path, line: str, failing: str
) -> None:
    replace(saved, is_service=True, variables={}).save()
    saved.key_file.touch()
    SystemdService(saved).install(NODE_COMMAND, node_config(saved))
    (tmp_path / "bin/systemctl").write_text(f'#!/bin/sh\ncase "$*" in {failing}) echo No bus >&2; exit 1;; esac\n')
    before = {file: file.read_bytes() for file in home.rglob("*") if file.is_file()}
    name, *arguments = line.split()
    with pytest.raises(MeshError, match=r"No bus.*unchanged"):
        CliRunner().invoke(getattr(commands, name), arguments, catch_exceptions=False)
    assert {file: file.read_bytes() for file in home.rglob("*") if file.is_file()} == before
