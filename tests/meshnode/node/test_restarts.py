"""Nodes that restart at another address, or with an earlier clock."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from meshnode.core.node_identity import PEERS_FILE
from meshnode.node.core import reconnect
from tests.meshnode.nodes import Nodes, sees_voters
from tests.support.internals import components_of
from tests.support.ports import free_base
from tests.support.waiting import until


@pytest.fixture
async def nodes() -> AsyncIterator[Nodes]:
    running = Nodes()
    yield running
    await running.close()


async def test_nodes_that_see_each_other_find_their_moved_server(
    nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reconnect, "RETRY_S", 0.1)
    server, port = await nodes.start("server", data_dir=tmp_path), free_base()
    first = await nodes.start("first")
    second = await nodes.start("second", seeds=[first.ready["gossip"], f"127.0.0.1:{port}"])
    await server.variables.register("x", int, 1)
    await sees_voters(second, 1)
    await nodes.running.pop("server").stop()
    (tmp_path / PEERS_FILE).unlink()  # from its new network it cannot reach them
    await nodes.start("server", data_dir=tmp_path, seeds=[], port=port)
    await until(lambda: second.directory.get(server.node_id).state == "alive", "the seed to be retried")
    await first.variables.set("x", 2, timeout_s=60)


async def test_a_moved_peer_is_saved_at_once(nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("meshnode.cluster.membership.peers_file.PeersFile.save_if_due", lambda *_: None)
    nodes.gossip_profile = "wan"
    founder = await nodes.start("founder", data_dir=tmp_path / "founder")
    await nodes.start("box", data_dir=tmp_path / "box", voter="never")
    assert founder.mesh.me.address in (tmp_path / "box" / PEERS_FILE).read_text()
    await nodes.crash("box")
    retrying_a_seed = asyncio.create_task(components_of(founder).membership.contact([f"127.0.0.1:{free_base()}"], 600))
    moved = (await nodes.start("box", data_dir=tmp_path / "box", voter="never")).mesh.me
    await until(lambda: founder.directory.get(moved.node_id).address == moved.address, "the new address")
    retrying_a_seed.cancel()
    assert moved.address in (tmp_path / "founder" / PEERS_FILE).read_text()


async def test_a_restart_with_an_earlier_clock_updates_slots_and_models(
    nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def start_box(places: int) -> None:
        models = {"small": {"base": "http://127.0.0.1:9/v1", "parallel": places}}
        box = await nodes.start("box", data_dir=tmp_path, voter="never", models=models, gossip_profile="lan")
        components_of(box).membership.set_load(places, 0)

        def seen() -> tuple[int, list[int]]:
            member = server.directory.get(box.node_id)
            return member and member.slots, [offer.places for _, offer in server.models._peers.offers()]

        await until(lambda: seen() == (places, [places]), f"{places} slots and places")

    server = await nodes.start("server", gossip_profile="lan")  # slow enough to miss the crash
    await start_box(2)
    await nodes.crash("box")
    clock = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: clock() - 3600 * 10**9)
    await start_box(3)
