"""Two processes with one identity that join before either is known."""

from __future__ import annotations

import asyncio
import json
import shutil

import pytest

from meshnode import Node
from meshnode.cluster.membership.messages import JoinRejection
from meshnode.core.node_identity import load_identity
from meshnode.errors import JoinError, Unreachable
from tests.meshnode.cluster.security.conftest import Nodes, states
from tests.support.internals import components_of
from tests.support.ports import free_base
from tests.support.waiting import until


@pytest.mark.parametrize("keyed", [True, False])
@pytest.mark.sweep
async def test_one_of_two_concurrent_duplicates_is_rejected(nodes: Nodes, keyed: bool) -> None:
    key_file = nodes.key_file() if keyed else None
    node_id = load_identity(nodes.folder / "one").node_id
    shutil.copytree(nodes.folder / "one", nodes.folder / "two")
    seeds = [await nodes.start("seed", key_file=key_file)]
    seeds.append(await nodes.start("other", seeds[0], key_file=key_file))

    async def run(name: str, seed: Node) -> Node | JoinError:
        try:
            return await nodes.start(name, seed, data_dir=nodes.folder / name, key_file=key_file)
        except JoinError as error:
            return error

    started = await asyncio.gather(*(run(name, seed) for name, seed in zip(("one", "two"), seeds, strict=True)))
    running = [each for each in started if isinstance(each, Node)]
    refused = [each for each in started if not isinstance(each, Node)]
    if not refused:
        ends = {asyncio.create_task(node.wait_left()): node for node in running}
        done, pending = await asyncio.wait(ends, timeout=60, return_when=asyncio.FIRST_COMPLETED)
        for task in pending:
            task.cancel()
        (ended,) = done
        with pytest.raises(JoinError) as caught:
            await ended
        refused = [caught.value]
        running.remove(ends[ended])
        await ends[ended].stop()  # peers keep its record until it is stopped
    (stays,) = running
    message = str(refused[0])
    assert f"identity {node_id} already runs as {stays.name!r} at {stays.ready['gossip']}" in message
    assert "start it with an empty data directory" in message
    everybody = {"seed": "alive", "other": "alive", stays.name: "alive"}
    await until(lambda: all(states(node) == everybody for node in (*seeds, stays)))
    assert await call(seeds[0], node_id) == 1


@pytest.mark.parametrize("has_peer", [True, False])
async def test_a_clone_of_the_founder_is_rejected_while_a_stored_peer_is_off(nodes: Nodes, has_peer: bool) -> None:
    key_file, data = nodes.key_file(), nodes.folder / "founder"
    founder = await nodes.start("founder", data_dir=data, key_file=key_file)
    if has_peer:
        await nodes.start("peer", founder, key_file=key_file, role="node")
    await until((data / "peers.json").exists)
    copy = shutil.copytree(data, nodes.folder / "copy")
    stored = json.loads((copy / "peers.json").read_text())
    stored["peers"].append({"name": "laptop", "address": f"127.0.0.1:{free_base()}", "alive": ""})
    if has_peer:
        del stored["writer"]  # as earlier releases wrote it, so only the peer can name the founder
    (copy / "peers.json").write_text(json.dumps(stored))
    with pytest.raises(JoinError, match=r"already runs as 'founder'.*empty data directory"):
        await nodes.start("clone", data_dir=copy, key_file=key_file, join_timeout_s=5 if has_peer else 1)
    await founder.variables.register("count", int, 1)
    assert founder.failure is None


async def test_a_clone_that_started_alone_stops_at_its_first_contact(nodes: Nodes, monkeypatch) -> None:
    founder = await nodes.start("founder", data_dir=nodes.folder / "founder")
    peer = await nodes.start("peer", founder, role="node")
    copy = shutil.copytree(nodes.folder / "founder", nodes.folder / "copy")
    stored = json.loads((copy / "peers.json").read_text())
    (copy / "peers.json").write_text(json.dumps(stored | {"writer": None}))
    busy = lambda request: JoinRejection(request.nonce, peer.node_id, "busy", retry=True)  # noqa: E731
    monkeypatch.setattr(components_of(peer).membership, "respond_to_join", busy)
    with pytest.raises(JoinError, match="already runs as 'founder'"):
        await (await nodes.start("clone", data_dir=copy, join_timeout_s=0.2)).wait_left()
    assert states(peer) == {"founder": "alive", "peer": "alive"}


async def call(node: Node, peer: str) -> object:
    async with asyncio.timeout(60):
        while True:
            try:
                return await node.call(peer, "echo", 1, timeout_s=30)
            except Unreachable:  # until the duplicate's address is superseded
                await asyncio.sleep(0.05)
