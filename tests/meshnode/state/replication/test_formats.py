"""The state format is upgraded only once every voter supports it."""

from __future__ import annotations

import pytest

from consensus.machines import formats
from meshnode.cluster.membership.release_info import ReleaseInfo
from meshnode.node import listeners
from tests.meshnode.nodes import Nodes, sees_voters
from tests.waiting import until

OLD, NEW = formats.FIRST, formats.FIRST + 1


async def test_format_upgrades_with_the_last_voter_and_excludes_older_nodes(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(formats, "NEWEST", NEW)

    async def start_old(name: str) -> None:
        with monkeypatch.context() as patch:
            patch.setattr(listeners, "ReleaseInfo", lambda **_: ReleaseInfo(format=OLD))
            await nodes.start(name)

    await start_old("old")
    newer = await nodes.start("n1")
    await nodes.start("n2")
    await sees_voters(newer, 3)
    await newer.variables.register("x", int, 0)
    await newer.variables.set("x", 1)
    status = newer.status()
    assert (status["format"], status["outdated"]) == (OLD, [nodes["old"].node_id])

    await nodes.running.pop("old").stop()
    for node in nodes.running.values():
        await until(lambda node=node: node.status()["format"] == NEW, "the next format")

    await start_old("late")
    late = nodes["late"].node_id
    assert await nodes["late"].variables.get("x", consistency="linearizable") == 1
    await nodes.start("n3")
    await sees_voters(newer, 3)
    assert late not in newer.status()["voters"]
