"""A node finds its mesh again: after starting away from it, and after restarting without its state."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

import meshnode
from consensus.machines.composite import Machine
from consensus.machines.promotions import Promote
from meshnode.cli.node import serve
from meshnode.errors import JoinError
from meshnode.node.core import former_mesh, reconnect
from tests.meshnode.cluster.security.conftest import new_key_file
from tests.meshnode.nodes import Nodes, crash
from tests.support.ports import free_base
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def frequent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reconnect, "INVITE_INTERVAL_S", 0.05)
    monkeypatch.setattr(reconnect, "SEED_INVITE_INTERVAL_S", 0.1)
    monkeypatch.setattr(reconnect, "RETRY_S", 0.05)


@pytest.fixture
def key(tmp_path: Path) -> Path:
    return new_key_file(tmp_path / "mesh.key")


def alive(node: meshnode.Node) -> set[str]:
    return {member.name for member in node.members() if member.state == "alive"}


async def former_peer(nodes: Nodes, key: Path) -> tuple[meshnode.Node, dict[str, Any]]:
    """Return the node that remains after its founder has left, and the founder's settings."""
    settings = {"port": free_base(), "key_file": key, "seeds": []}
    await nodes.start("a", **settings)
    b = await nodes.start("b", key_file=key, voter="always")
    await until(lambda: b.status()["leader"] == b.node_id, "the handover")
    await b.variables.register("x", int, 7)
    await nodes.running.pop("a").stop()
    return b, settings


async def test_a_founder_that_is_invited_at_its_start_founds_nothing(
    nodes: Nodes, key: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    b, settings = await former_peer(nodes, key)
    monkeypatch.setattr(former_mesh, "is_loopback", lambda _: False)
    monkeypatch.setattr(former_mesh, "LISTEN_S", 80.0)
    a = await nodes.start("a", **settings)
    assert a.mesh_id == b.mesh_id
    assert await a.variables.get("x", consistency="linearizable") == 7


@pytest.mark.parametrize("has_directory", [False, True])
@pytest.mark.sweep
async def test_an_unused_founder_restarts_into_its_former_mesh(
    has_directory: bool, nodes: Nodes, key: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    b, settings = await former_peer(nodes, key)
    stop, ready = asyncio.Event(), tmp_path / "ready"
    monkeypatch.setattr(serve, "_stop_on_signals", lambda: stop)
    for process_wide in ("_schedule_forced_exit", "_reload_on_hangup", "tune_for_serving"):
        monkeypatch.setattr(serve, process_wide, lambda *_: None)
    settings |= {"data_dir": tmp_path / "data" if has_directory else None, "ready_file": ready}
    limits = {"user": {"alice": {"budget_usd": 1}}}
    config = meshnode.Config(name="a", workers=0, gossip_profile="local", limits=limits, **settings)
    serving = asyncio.ensure_future(serve._serve(config, None))
    try:
        await until(lambda: serving.done() or (ready.exists() and b.mesh_id in ready.read_text()), "the rejoin")
        assert not serving.done()
        await until(lambda: alive(b) == {"a", "b"}, "both to be alive")
    finally:
        stop.set()
        await serving


async def test_meshes_that_both_hold_state_never_merge(
    nodes: Nodes, key: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    b, settings = await former_peer(nodes, key)
    restarts: list[bool] = []
    a = await nodes.start("a", **settings)
    await a.variables.register("mine", int, 1)
    a.former_mesh.restart = lambda: restarts.append(True)
    invited_at = a.former_mesh._split_at
    await until(lambda: restarts or a.former_mesh._split_at > invited_at, "another invitation")
    assert not restarts
    assert a.health()["membership"]["status"] == "degraded"
    assert f"--seed {b.ready['gossip']}" in a.health()["membership"]["problem"]
    assert (alive(a), await a.variables.get("mine")) == ({"a"}, 1)
    assert a.mesh_id != b.mesh_id


async def test_a_first_seed_with_another_key_founds_no_second_mesh(nodes, key, tmp_path):
    b = await nodes.start("b", key_file=key, port=free_base())  # so that its channels' ports are known
    port = free_base()
    seeds = [f"127.0.0.1:{port}", b.ready["gossip"]]
    with pytest.raises(JoinError, match="same mesh key"):
        await nodes.start("a", port=port, seeds=seeds, key_file=new_key_file(tmp_path / "other.key"), join_timeout_s=5)


async def test_a_seed_that_has_founded_a_second_mesh_is_found_by_a_healthy_one(nodes, key):
    port = free_base()
    own = f"127.0.0.1:{port}"
    b = await nodes.start("b", key_file=key)
    c = await nodes.start("c", key_file=key, seeds=[f"localhost:{port}", b.ready["gossip"]])
    a = await nodes.start("a", key_file=key, port=port, seeds=[own])  # as if it could not reach the others
    await until(lambda: "other_mesh" in a.status(), "the report of the split")
    assert f"--seed {c.ready['gossip']}" in a.health()["membership"]["problem"]


async def test_a_founder_invites_its_seeds_once_it_cannot_move_itself(nodes, key):
    port = free_base()
    other_port = free_base()
    seeds = [f"127.0.0.1:{port}", f"127.0.0.1:{other_port}"]
    silent = [f"127.0.0.1:{free_base()}"]
    in_no_mesh = asyncio.create_task(nodes.start("b", key_file=key, port=other_port, seeds=silent, join_timeout_s=5))
    a = await nodes.start("a", key_file=key, port=port, seeds=seeds)
    with pytest.raises(JoinError):
        await in_no_mesh
    a.former_mesh.restart = lambda: None
    assert a.former_mesh.may_move()
    b = await nodes.start("b", key_file=key, port=other_port, seeds=[])
    moved = asyncio.Event()
    b.former_mesh.restart = moved.set
    await a.variables.register("x", int, 7)
    await until(moved.is_set, "the invitation")
    assert b.former_mesh.seed == a.ready["gossip"]


def test_a_founder_with_a_promoted_program_is_not_unused() -> None:
    machine = Machine(verify=lambda *_: True)
    assert former_mesh.holds_only_configuration(machine, ())
    machine.promotions.apply(Promote("qa", b"state", "digest"))
    assert not former_mesh.holds_only_configuration(machine, ())


async def test_a_member_starts_without_its_seed_and_rejoins_later(nodes: Nodes, tmp_path: Path) -> None:
    server = {"port": free_base(), "data_dir": tmp_path / "server", "seeds": []}
    laptop = {"data_dir": tmp_path / "laptop", "voter": "never", "seeds": [f"127.0.0.1:{server['port']}"]}
    await (await nodes.start("server", **server)).variables.register("x", int, 7)
    node = await nodes.start("laptop", **laptop)
    await until(lambda: node.status()["voters"], "the voters")
    await crash(*(nodes.running.pop(name) for name in ("server", "laptop")))
    for name in ("server", "laptop"):
        (tmp_path / name / "peers.json").unlink(missing_ok=True)  # only the seed leads back
    with pytest.raises(JoinError):
        await nodes.start("stranger", seeds=laptop["seeds"], join_timeout_s=0.2)
    node = await nodes.start("laptop", **laptop, join_timeout_s=0.2)
    assert node.health()["consensus"]["status"] == "degraded"
    await nodes.start("server", **server)
    await until(lambda: node.variables.freshness == "current", "the laptop to rejoin")
    assert await node.variables.get("x") == 7


@pytest.mark.parametrize("is_declared_dead", [True, False])
@pytest.mark.sweep
async def test_peers_find_a_founder_that_crashed_before_it_stored_them(
    is_declared_dead: bool, nodes: Nodes, key: Path, tmp_path: Path
) -> None:
    settings = {"port": free_base(), "key_file": key, "data_dir": tmp_path / "a", "seeds": []}
    await nodes.start("a", **settings)
    peers = [await nodes.start(name, key_file=key) for name in "bc"]  # two, so that neither retries its seed
    await until(lambda: all(alive(peer) == {"a", "b", "c"} for peer in peers), "all to meet")
    await nodes.crash("a")
    (tmp_path / "a" / "peers.json").unlink(missing_ok=True)
    if is_declared_dead:
        await until(lambda: all("dead" in {one.state for one in peer.members()} for peer in peers), "the death")
    a = await nodes.start("a", **settings)
    await until(lambda: all(alive(node) == {"a", "b", "c"} for node in (a, *peers)), "the rejoin")
