"""Advice fits how the node was started, and the commands and settings in it exist."""

from __future__ import annotations

import ast
import re
import shlex
from collections.abc import Iterator
from functools import cache

import pytest

from meshnode.core.config.models import ModelSettings, checked
from meshnode.core.host import setup_advice as advice
from meshnode.core.host.saved_mesh import SavedMesh, mesh_directory
from meshnode.models.middleware.failure_advice import with_failure_advice
from meshnode.models.python_api import exception_for
from meshnode.models.request_types import Answer, Call
from tests.docs.command_parser import parse
from tests.support.commands import ROOT

#: Modules whose messages concern only `meshnode start`, since `up` always has a key, a data directory and its bind.
ONLY_FOR_START = {"startup_hints", "serve", "join", "udp_transport", "processes", "backup", "setup_advice"}
#: These are steps in the repair of a data directory, whose node is stopped.
REPAIRS = {"history", "disaster_recovery"}
SAMPLES = {
    "flags": "--tag gpu=yes",
    "request.inviter": "example.com:7700",
    "each": "gpu=yes",
    "tags": " --tag gpu=yes",
    "vendor": "openai",
    "port + 10": "7710",
    "host": "example.com",
    "origin": "http://localhost:3000",
    "given": "mesh.key",
}


@cache
def sources() -> dict:
    return {path: path.read_text() for path in (ROOT / "meshnode").rglob("*.py")}


def advised_flags() -> Iterator[str]:
    """Yield the first argument of every call of `start_with`, with a sample for each interpolated value."""
    for text in sources().values():
        for call in re.findall(r"""start_with\((f?(["']).*?\2)""", text):
            literal = ast.parse(call[0], mode="eval").body
            parts = literal.values if isinstance(literal, ast.JoinedStr) else [literal]
            yield "".join(
                part.value if isinstance(part, ast.Constant) else SAMPLES[ast.unparse(part.value)] for part in parts
            )


def all_advice() -> list[str]:
    return [
        *(advice.restart(), advice.stop_holder(), advice.add_node(), advice.offer_models(), advice.set_price("m")),
        *(advice.correct_key("KEY", None), advice.correct_key(None, "key.txt"), advice.free_base_port(7700)),
        advice.correct_unknown_key("alpha", "[models.m]"),
        advice.model_settings("m", "alpha"),
        *map(advice.start_with, advised_flags()),
    ]


def test_every_advised_flag_is_one_of_start() -> None:
    flags = list(advised_flags())
    assert len(flags) > 20
    for one in flags:
        parse(["start", *shlex.split(one)])


def test_a_user_of_up_gets_commands_that_parse(home) -> None:
    SavedMesh(mesh_directory()).save()
    for text in all_advice():
        commands = re.findall(r"`meshnode (.*?)`", text)
        assert commands, text
        for command in commands:
            assert not re.search("^start|--mesh-key FILE|--accept-apps DIR", command)
            parse(shlex.split(command))


def test_a_node_of_start_never_advises_up(home, monkeypatch: pytest.MonkeyPatch) -> None:
    assert not re.search("meshnode (up|down|restart)", " ".join(all_advice()))
    SavedMesh(mesh_directory()).save()
    monkeypatch.setattr(advice, "_is_started_by_hand", True)
    assert not re.search("meshnode (up|down|restart)", " ".join(all_advice()))


def test_advised_settings_load() -> None:
    named = re.findall(r"(?:price|key)_\w+", advice.set_price("m") + advice.correct_unknown_key("alpha", "[models.m]"))
    assert len(named) == 4
    checked("m", {name: 1.0 if name.startswith("price") else "x" for name in named})


def test_no_other_module_words_such_advice() -> None:
    pattern = re.compile(r"start (it|one|them|hosts|the node|this node|a node) with --")
    found = {path.stem for path, text in sources().items() if pattern.search(text)}
    assert found <= ONLY_FOR_START | REPAIRS


@pytest.mark.parametrize(
    ("status", "settings", "has_section", "expected"),
    [
        (401, {"key_env": "MY_KEY"}, False, "export the right MY_KEY on that node's machine, then run `meshnode up`"),
        (401, {"key_file": "/k"}, True, "correct the key in /k on that node, then run `meshnode models reload`"),
        (404, {}, False, "no such model; check the model's name, or correct the server's base URL"),
        (404, {}, True, "no such model; correct `model` in [models.m]"),
    ],
)
async def test_a_model_error_names_the_source_of_its_setting(home, status, settings, has_section, expected) -> None:
    async def server(_call: Call) -> Answer:
        return Answer(status, b'{"error": {"message": "no model for you"}}', endpoint="alpha/m")

    SavedMesh(mesh_directory()).save()
    backend = with_failure_advice(server, ModelSettings(**settings), has_section=has_section)
    response = await backend(Call("m", "chat", b"{}"))
    assert expected in str(exception_for(response, response.body))
