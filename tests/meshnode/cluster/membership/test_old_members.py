"""A node works with members of the previous protocol level, and refuses older ones."""

import pytest

import meshnode
from consensus.machines import formats
from meshnode.cluster.membership.release_info import PROTOCOL_LEVEL
from meshnode.node.core import listeners
from tests.meshnode.nodes import sees_voters
from tests.support.waiting import until

PREVIOUS = PROTOCOL_LEVEL - 1
TOO_OLD = PROTOCOL_LEVEL - 2
REMEDY = r"old runs meshnode \S+, which is too old for this mesh; upgrade it to 0\.9\.0 or later"

app = meshnode.App()
app.handler("echo")(lambda value, _: value)


async def start_at(nodes, level, name, seed=None, **settings):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(listeners, "PROTOCOL_LEVEL", level)
        seeds = [seed.ready["gossip"]] if seed else []
        return await nodes.start(name, app=app, seeds=seeds, gossip_profile="lan", **settings)


def state_of(name, seen_by):
    return next((one.state for one in seen_by.members() if one.name == name), None)


async def test_an_old_node_cannot_join_through_a_new_seed(nodes):
    new = await start_at(nodes, PROTOCOL_LEVEL, "new")
    with pytest.raises(meshnode.JoinError, match=REMEDY):
        await start_at(nodes, TOO_OLD, "old", new)
    assert state_of("old", seen_by=new) == "dead"


async def test_a_new_node_does_not_join_through_an_old_seed(nodes):
    old = await start_at(nodes, TOO_OLD, "old")
    with pytest.raises(meshnode.JoinError, match=r"too old for this node; upgrade its mesh to 0\.9\.0 first, or stop"):
        await start_at(nodes, PROTOCOL_LEVEL, "new", old)
    assert state_of("new", seen_by=old) is None


async def test_an_old_node_that_enters_through_the_previous_release_gets_and_gives_no_work(nodes, tmp_path):
    new = await start_at(nodes, PROTOCOL_LEVEL, "new")
    previous = await start_at(nodes, PREVIOUS, "previous", new)
    old = await start_at(nodes, TOO_OLD, "old", previous, role="client", data_dir=tmp_path)
    await until(lambda: state_of("old", seen_by=new), "the old member's record")

    assert state_of("old", seen_by=new) == "dead"
    assert new.health()["releases"]["status"] == "degraded"
    with pytest.raises(meshnode.Unreachable, match=REMEDY):
        await new.call("old", "echo", 1)
    with pytest.raises(meshnode.Unreachable, match=REMEDY):
        await old.call("new", "echo", 1)
    assert await new.call("previous", "echo", 1) == 1
    assert await previous.call("old", "echo", 1) == 1

    await nodes.crash("old")
    async with new.watch() as changes:
        upgraded = await start_at(nodes, PROTOCOL_LEVEL, "old", new, role="client", data_dir=tmp_path)
        async for change in changes:
            if change.member.state == "alive" and change.member.name == "old":
                break
    assert change.before == "dead"
    assert "releases" not in new.health()
    assert await upgraded.call("new", "echo", 1) == 1


async def test_an_old_node_gets_no_vote_and_does_not_hold_the_format_back(nodes):
    new = await start_at(nodes, PROTOCOL_LEVEL, "new")
    previous = await start_at(nodes, PREVIOUS, "previous", new)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(formats, "NEWEST", formats.FIRST)
        old = await start_at(nodes, TOO_OLD, "old", previous)
    await start_at(nodes, PROTOCOL_LEVEL, "third", new)
    await sees_voters(new, 3)
    await new.variables.register("stops", list, [])
    status = new.status()
    assert old.node_id not in [*status["voters"], *status["learners"]]
    assert status["format"] == formats.BASELINE
