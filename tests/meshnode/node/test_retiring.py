"""A retiring node reports which other nodes may still need its data."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.meshnode.nodes import Nodes
from tests.support.waiting import until


@pytest.mark.parametrize("name", ["n1", "n2"], ids=["leader", "follower"])
async def test_a_confirmed_handover_frees_the_data(nodes: Nodes, tmp_path: Path, name: str) -> None:
    nodes.gossip_profile = "lan"
    await nodes.start_voters(3, tmp_path)
    assert "needed_by" not in await nodes[name].leave()


@pytest.mark.parametrize(("end", "needed_by"), [("stop", ["b"]), ("crash", ["b"]), ("leave", [])])
async def test_the_only_voter_is_needed_until_the_other_server_retires(
    nodes: Nodes, tmp_path: Path, end: str, needed_by: list[str]
) -> None:
    a, b = [await nodes.start(name, data_dir=tmp_path / name) for name in "ab"]
    await until(lambda: len(a.members()) == 2)
    await (nodes.crash("b") if end == "crash" else getattr(b, end)())
    await until(lambda: a.members()[1].state in ("dead", "left"), "b to be gone")
    assert (await a.leave()).get("needed_by", []) == needed_by
    await a.stop()
    restarted = await nodes.start("a", data_dir=tmp_path / "a", seeds=[], join_timeout_s=1)
    assert (await restarted.leave()).get("needed_by", []) == needed_by


async def test_the_last_copy_is_needed_when_the_voter_has_just_died(nodes: Nodes, tmp_path: Path) -> None:
    nodes.gossip_profile = "lan"
    _, b = [await nodes.start(name, data_dir=tmp_path / name) for name in "ab"]
    await until(lambda: b.status()["voters"])
    await nodes.crash("a")
    assert (await b.leave())["needed_by"] == ["a"]
