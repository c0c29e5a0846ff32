"""How `up` and `join` combine flags, and what they reject before a node starts or a token is spent."""

from __future__ import annotations

import json
import socket
from contextlib import ExitStack, suppress
from pathlib import Path

import click
import pytest

from meshnode.cli.setup.commands import down, join, restart, up
from meshnode.cli.setup.node_log import readable
from meshnode.cli.setup.settings import DEFAULT_APPS, node_config, with_flags, with_joiner_port
from meshnode.cluster.invitations.token import Token
from meshnode.core.host.saved_mesh import SavedMesh, load_saved_mesh, mesh_directory
from meshnode.errors import MeshError
from tests.support.ports import free_base

pytestmark = pytest.mark.usefixtures("home")


def test_flags_are_saved_until_they_are_unset(home: Path) -> None:
    first = with_flags(SavedMesh(mesh_directory()), {"accept_apps": DEFAULT_APPS, "app": "app:app"})
    second = with_flags(first, {"tags": ["gpu=yes"]})
    config = node_config(second)
    assert (config.accept_apps, config.tags, Path.cwd()) == (first.directory / "apps", {"gpu": "yes"}, home)
    assert (config.bind, config.discover_models, config.key_file) == ("0.0.0.0", True, first.directory / "mesh.key")
    assert node_config(with_flags(second, {}, ["accept-apps"])).accept_apps is None


def test_the_environment_overrides_the_defaults_of_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MESHNODE_BIND", "127.0.0.1")
    monkeypatch.setenv("MESHNODE_GOSSIP_PROFILE", "wan")
    saved = with_flags(SavedMesh(mesh_directory()), {})
    assert (node_config(saved).bind, saved.client_settings()["gossip_profile"]) == ("127.0.0.1", "wan")


def test_a_joiner_avoids_the_port_of_its_tunnel() -> None:
    saved = SavedMesh(mesh_directory(), {"seeds": ["127.0.0.1:7700"]})
    with ExitStack() as stack:
        with suppress(OSError):  # something else has it already
            stack.enter_context(socket.create_server(("127.0.0.1", 7700)))
        assert node_config(with_joiner_port(saved)).port > 7700
    assert node_config(with_joiner_port(with_flags(saved, {"port": 7700}))).outbound_only


@pytest.mark.parametrize(
    ("command", "arguments", "problem"),
    [
        (up, "--provider anthropic", "ANTHROPIC_API_KEY is not set"),
        (up, "--seed 127.0.0.1:1", "get it with `meshnode join TOKEN`"),
        (up, "--unset color", "no such flag"),
        (up, "--service --foreground", "cannot be combined"),
        (join, "", "Missing argument 'TOKEN'"),
        (join, "server:7700", "not an invitation token"),
        (join, "TOKEN --client --accept-apps", "a client runs no code"),
        (join, "TOKEN --provider anthropic", "ANTHROPIC_API_KEY is not set"),
        (join, "--accept-apps TOKEN", "cannot connect to the inviter at TCP 127.0.0.1"),
        (up, "--unset MY_KEY", "no such variable is saved"),
        (restart, "", "no mesh is saved here"),
        (down, "", "no mesh is saved here"),
    ],
)
def test_a_mistake_saves_nothing(
    command: click.Command, arguments: str, problem: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("ANTHROPIC_API_KEY", raising=False)
    token = Token("0f" * 16, bytes(16), f"127.0.0.1:{free_base()}").encode()
    with pytest.raises((MeshError, click.UsageError), match=problem):
        command.main(arguments.replace("TOKEN", token).split(), standalone_mode=False)
    assert load_saved_mesh() is None


def test_log_records_become_text_and_other_lines_stay() -> None:
    record = {"event": "failed", "peer": "a\nb", "level": "error", "timestamp": "2026-01-02T03:04:05.678Z"}
    shown = readable(json.dumps(record | {"exception": "Traceback\nValueError"}))
    assert shown == '2026-01-02T03:04:05Z error   failed peer="a\\nb"\n    Traceback\n    ValueError'
    assert [readable(line) for line in ("printed", "[1]", '{"event": 1}')] == ["printed", "[1]", '{"event": 1}']
