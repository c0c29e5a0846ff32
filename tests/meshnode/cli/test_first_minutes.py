"""A new user's first commands, and the hints for common mistakes."""

from __future__ import annotations

import shlex
from pathlib import Path

import click
import pytest

from meshnode import Config, Node
from meshnode.cli.commands import cli
from meshnode.cli.node.startup_hints import startup_warnings
from meshnode.core.host.node_registry import LocalNode, registered
from meshnode.mesh import Member, MemberState
from tests.meshnode.cli.command import CommandLine
from tests.meshnode.server.standin import StandIn
from tests.support.ports import free_base, silent_seed


async def test_init_writes_a_working_app_and_overwrites_nothing(meshnode: CommandLine, tmp_path: Path) -> None:
    made = await meshnode.run("init")
    assert (made.code, "meshnode start --app app:app --mesh-key mesh.key" in made.err) == (0, True)
    assert (tmp_path / "mesh.key").stat().st_mode & 0o077 == 0
    assert (tmp_path / ".gitignore").read_text() == "mesh.key\nmesh-data/\n"
    scored = await meshnode.run("eval", "sums", "dev.jsonl", "--metric", "exact", "--app", "app:app", "--json")
    assert (scored.json["score"], scored.json["failed"]) == (80.0, 0)
    for line in (tmp_path / "README.md").read_text().splitlines():
        program, name, *arguments = shlex.split(line, comments=True)
        command = cli.get_command(click.Context(cli), name)
        assert program == "meshnode"
        assert command is not None
        command.make_context(name, arguments)  # raises for invalid arguments
    again = await meshnode.run("init")
    assert again.code == 1
    assert "already contains app.py, dev.jsonl, README.md; choose a new folder" in again.error


async def test_init_quotes_the_folder_in_its_hint(meshnode: CommandLine) -> None:
    made = await meshnode.run("init", "my first app")
    assert "cd 'my first app' && meshnode start" in made.err


@pytest.mark.parametrize(
    ("typed", "said"),
    [
        (("evaluate", "sums", "dev.jsonl"), "did you mean 'eval'?"),
        (("cancel", "last"), "did you mean 'meshnode runs cancel'?"),
        (("runs", "logs", "last"), "did you mean 'meshnode logs'?"),
        (("vars", "regster", "x"), "did you mean 'register'?"),
        (("ask", "small", " "), "no question given"),
        (("eval", "sums", "dev.jsonl"), "specify how answers are scored, for example --metric exact"),
        (
            ("start", "--port", "0", "--seed", "http://127.0.0.1:7705/runs"),
            "omit the scheme and path: 127.0.0.1:7705",
        ),
    ],
)
async def test_typos_get_a_suggestion(meshnode: CommandLine, node: StandIn, typed: tuple[str, ...], said: str) -> None:
    done = await meshnode.run(*typed)
    assert done.code == 2
    assert said in done.error


async def test_a_dashboard_address_is_rejected_as_a_seed(meshnode: CommandLine, node: StandIn) -> None:
    done = await meshnode.run("start", "--port", "0", "--seed", str(node.ready["http"]))
    assert done.code == 1
    assert f"dashboard; join it with --seed {node.ready['gossip']}" in done.error


async def test_a_port_conflict_suggests_joining_the_first_node(meshnode: CommandLine) -> None:
    base = free_base()
    async with Node(Config(name="first", port=base, gossip_profile="local")) as first:
        with registered(first.ready, first.token):
            refused = await meshnode.run("start", "--port", str(base))
    assert refused.code == 1
    assert refused.error.endswith(f"first is running here: add another node with --port 0 --seed 127.0.0.1:{base}")


async def test_the_newest_run_needs_no_id(meshnode: CommandLine) -> None:
    runs = {"MESHNODE_RUNS": f"sqlite:///{meshnode.directory}/runs.db"}
    await meshnode.run("init")
    evaluate = ("eval", "sums", "dev.jsonl", "--metric", "exact", "--app", "app:app")
    await meshnode.run(*evaluate, **runs)
    shown = await meshnode.run("runs", "show", "--json", **runs)
    again = await meshnode.run(*evaluate, "--resume", "last", "--json", **runs)
    assert (again.json["run"], again.json["score"]) == (shown.json["run_id"], 80.0)


def member(name: str, node_id: str, address: str, state: MemberState = "alive") -> Member:
    return Member(name=name, node_id=node_id, state=state, address=address)


def test_a_forgotten_seed_warns() -> None:
    me, neighbor = (
        member("b", "b", "127.0.0.1:2"),
        LocalNode("127.0.0.1:9", name="a", node_id="a", gossip="127.0.0.1:1"),
    )
    (message,) = startup_warnings(me, "mine", [me], [neighbor])
    assert "a mesh of its own; to join the local node a" in message
    assert "--seed 127.0.0.1:1" in message
    assert not list(startup_warnings(me, "mine", [me, member("c", "c", "127.0.0.1:3")], [neighbor])), (
        "it has joined another on purpose"
    )
    assert not list(startup_warnings(me, "mine", [me], []))


async def test_doctor_reports_duplicate_names_and_ignores_dead_clients(meshnode: CommandLine, node: StandIn) -> None:
    me, _ = StandIn.members(node)
    gone = Member(name="notebook", node_id="cc", state="dead", address="127.0.0.1:1", role="client")
    node.members = lambda: [me, Member(name="node-a", node_id="dd", state="alive", address="127.0.0.1:2"), gone]  # type: ignore[method-assign]
    doctor = await meshnode.doctor("--json", until=lambda outcome: "node-a: name" in outcome.out)
    checks = {one["check"]: one for one in doctor.json["checks"]}
    assert checks["node-a: name"]["found"] == "2 nodes have this name: aa, dd"
    assert not [name for name in checks if "notebook" in name]


async def test_a_build_failure_is_reported_once(meshnode: CommandLine, tmp_path: Path) -> None:
    (tmp_path / "app.py").write_text(
        "import meshnode\napp = meshnode.App()\n\n@app.program('qa')\ndef qa():\n    raise OSError('no weights here')\n"
    )
    (tmp_path / "dev.jsonl").write_text('{"question": "a", "answer": "A"}\n')
    done = await meshnode.run("eval", "qa", "dev.jsonl", "--metric", "exact", "--app", "app:app")
    assert done.code == 1
    assert "no weights here" in done.error


async def test_a_slow_join_reports_progress(meshnode: CommandLine, tmp_path: Path) -> None:
    (tmp_path / "dev.jsonl").write_text('{"question": "a", "answer": "A"}\n')
    with silent_seed() as (_, seed):
        arguments = ("eval", "qa", "dev.jsonl", "--metric", "exact", "--seed", seed)
        done = await meshnode.run(*arguments, MESHNODE_JOIN_TIMEOUT_S="3")
    message, *_, error = done.err.splitlines()
    assert message.startswith(f"{seed} has not accepted the join yet; trying for ")
    assert error.startswith("error: cannot join through any seed")
