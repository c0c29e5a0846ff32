"""Votes go to the hosts that stay, with real nodes."""

from __future__ import annotations

from pathlib import Path

import pytest

import meshnode
from meshnode.errors import InvalidInput
from meshnode.node.core import listeners
from meshnode.server.prometheus import exporter
from meshnode.state.replication.messages import RaftAdminRequest
from tests.meshnode.nodes import Nodes, sees_voters
from tests.support.waiting import until


def reasons(node: meshnode.Node) -> dict[str, tuple[bool, str]]:
    return {one["name"]: (one["votes"], one["reason"]) for one in node.status()["votes"]}


async def test_a_server_takes_the_votes_and_outlives_the_others(
    nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    nodes.gossip_profile = "lan"
    first, *_ = await nodes.start_voters(3)
    await first.variables.register("x", int, 1)
    assert reasons(first)["n2"] == (True, "has no data directory, but the mesh has no steadier host")
    assert first.status()["durability"] == "a write needs 2 of 3 voters (3 without a data directory); 1 may fail"
    server = await nodes.start("server", data_dir=tmp_path / "server")
    with monkeypatch.context() as patch:
        patch.setenv("SLURM_JOB_ID", "7")
        await nodes.start("job", data_dir=tmp_path / "job")
    with monkeypatch.context() as patch:
        patch.setattr(listeners, "has_battery", lambda: True)
        laptop = await nodes.start("laptop", data_dir=tmp_path / "laptop")
    spot = await nodes.start("spot", data_dir=tmp_path / "spot", voter="never")
    for node in (server, spot):
        await until(lambda node=node: node.status()["voters"] == [server.node_id], "the server to vote alone")
        await until(lambda node=node: len(reasons(node)) == 7, "all members")
    await until(lambda: server.status()["leader"] == server.node_id, "the server to lead")
    await sees_voters(server, 1)
    assert reasons(spot) == {
        **dict.fromkeys(("n1", "n2", "n3"), (False, "has no data directory, and server is steadier")),
        "job": (False, "is a batch job, and server is steadier"),
        "laptop": (False, "has a battery, and server is steadier"),
        "server": (True, "is a steady host"),
        "spot": (False, "has --voter never"),
    }
    await until(lambda: all(one.state == "alive" for one in server.mesh.members()), "no member to be suspected")
    with pytest.raises(InvalidInput, match="start it with --voter always"):
        await laptop.mesh.request(server.node_id, RaftAdminRequest("add", laptop.node_id))
    for name in set(nodes.running) - {"server"}:
        await nodes.crash(name)
    await server.variables.set("x", 2)
    assert server.status()["durability"] == "a write needs 1 of 1 voter; writes stop if a voter fails"


async def test_a_server_does_not_leave_its_vote_to_diskless_nodes(nodes: Nodes, tmp_path: Path) -> None:
    server = await nodes.start("server", data_dir=tmp_path)
    job = await nodes.start("job")
    await server.variables.register("x", int, 1)
    await sees_voters(job, 1)
    await nodes.running.pop("server").stop()
    await until(lambda: "waiting for server" in job.health()["consensus"].get("problem", ""), "the diagnosis")
    await until(lambda: "1 is down, so writes are paused" in job.status()["durability"], "the status to agree")
    assert reasons(job)["job"] == (False, "has no data directory, and server is steadier")
    server = await nodes.start("server", data_dir=tmp_path)
    await nodes.crash("job")
    await server.variables.set("x", 2)
    assert await server.variables.get("x", consistency="linearizable") == 2


async def test_a_stopped_leader_keeps_its_vote_and_a_retired_server_does_not(nodes: Nodes, tmp_path: Path) -> None:
    await nodes.start_voters(3, tmp_path)
    stopped = nodes.running.pop((await nodes.elected()).name)
    await until(lambda: [one.state for one in stopped.members()] == ["alive"] * 3, "the leader to see its successors")
    await stopped.drain()
    assert stopped.status()["leader"] != stopped.node_id
    await stopped.stop()
    leader = await nodes.elected()
    await until(lambda: leader.status()["voters_down"] == [stopped.name], "the stop to be known")
    await leader.variables.register("x", int, 1)
    consensus = leader.health()["consensus"]
    assert (len(leader.status()["voters"]), consensus["status"], consensus["failure_tolerance"]) == (3, "degraded", 0)
    assert f"restart {stopped.name}" in consensus["problem"]
    assert b"\nmeshnode_raft_failure_tolerance 0.0" in exporter(leader)()

    returned = await nodes.start(stopped.name, data_dir=tmp_path / stopped.name)
    await returned.variables.set("x", 2)
    await until(lambda: leader.health()["consensus"]["status"] == "ok", "the mesh to be whole")
    assert leader.status()["failure_tolerance"] == 1

    retired = nodes.running.pop(returned.name)
    remaining = await retired.leave()
    await retired.stop()
    assert remaining == {
        "durability": "a write needs 1 of 1 voter; writes stop if a voter fails",
        "failure_tolerance": 0,
        "voters_down": [],
    }
    await leader.variables.set("x", 3)
    assert retired.node_id not in leader.status()["voters"]


async def test_the_last_voter_reports_that_it_could_not_retire(nodes: Nodes, tmp_path: Path) -> None:
    server = await nodes.start("server", data_dir=tmp_path)
    await sees_voters(await nodes.start("diskless"), 1)
    remaining = await server.leave()
    assert (remaining["failure_tolerance"], remaining["voters_down"]) == (-1, ["server"])
