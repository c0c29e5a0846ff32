"""`meshnode vars` distinguishes values from options."""

from __future__ import annotations

import re

import pytest

from consensus.machines.sessions import Start
from consensus.machines.values import Declaration
from consensus.machines.variables import Register
from meshnode.cli.variables import commands as vars_command
from tests.meshnode.cli.command import CommandLine
from tests.meshnode.cli.terminal import in_a_terminal
from tests.meshnode.server.standin import StandIn


async def test_a_value_may_begin_with_a_minus(meshnode: CommandLine, node: StandIn) -> None:
    for line in (
        ("register", "offset", "int", "-1", "--ge", "-9", "--description", "-"),
        ("set", "offset", "-2", "--json"),
        ("cas", "offset", "--metadata", "by=hand", "-2", "-3"),
        ("register", "prompt", "str", "- be brief"),
        ("set", "prompt", "--", "--json"),
    ):
        done = await meshnode.run("vars", *line)
        assert done.code == 0, done.err
    assert {name: await node.variables.get(name) for name in ("offset", "prompt")} == {"offset": -3, "prompt": "--json"}


@pytest.mark.parametrize(
    ("line", "told"),
    [
        (("set", "x", "-1", "--jsn"), "mean '?--json'?.* see `meshnode vars set --help`"),
        (("cas", "x", "-1", "-j", "2"), "No such option.*-j.*; see `meshnode vars cas --help`"),
        (("set", "x", "-1", "--metadata"), "--metadata'? requires an argument"),
        (("set", "x"), "Missing argument 'VALUE'"),
        (("watch",), "give a NAME"),
        (("watch", "x", "--current", "--after", "1"), "either --current or --after"),
    ],
)
async def test_invalid_options_are_still_rejected(meshnode: CommandLine, line: tuple[str, ...], told: str) -> None:
    refused = await meshnode.run("vars", *line)
    assert refused.code == 2
    assert re.search(told, refused.error)


async def test_call_event_and_query_accept_a_leading_minus(meshnode: CommandLine, node: StandIn) -> None:
    done = await meshnode.run("call", "echo", "-1", "--json")
    assert (done.code, done.json) == (0, -1)
    for line in (("event", "greeting", "-1"), ("query", "greeting", "-1", "--timeout", "0.1")):
        assert "No such option" not in (await meshnode.run(*line)).err
    assert node.called == [("aa", "echo", -1, None)]


async def test_long_values_are_truncated_only_for_display(
    meshnode: CommandLine, node: StandIn, monkeypatch: pytest.MonkeyPatch
) -> None:
    value = "word " * 612
    assert (await meshnode.run("vars", "register", "prompt", "str", "short")).code == 0
    done = await meshnode.run("vars", "set", "prompt", value)
    assert len(done.err) < 100
    assert "…" in done.err
    assert (await meshnode.run("vars", "get", "prompt")).out.strip() == value.strip()
    known = (await meshnode.run("vars", "list", "--json")).json
    monkeypatch.setattr(vars_command.http_client, "get", lambda _node, _path: known)
    output = in_a_terminal(vars_command.list_, monkeypatch)
    assert "word word" in output
    assert len(output.splitlines()) < 10
    assert value.strip() in in_a_terminal(vars_command.list_, monkeypatch, "--json")


async def test_the_list_names_the_holder(meshnode: CommandLine, node: StandIn) -> None:
    await node.variables.register("plain", int, 0)
    await node.variables.state.propose(Start("s", "a node id", 60_000))
    await node.variables.state.propose(Register(Declaration("scheduler", "int", 0, session="s"), "worker-7"))
    assert re.search(r"scheduler .* worker-7", (await meshnode.run("vars", "list")).out)
    assert [one["holder"] for one in (await meshnode.run("vars", "list", "--json")).json] == [None, "worker-7"]
    assert "ends the session of worker-7" in (await meshnode.run("vars", "unregister", "scheduler")).err
