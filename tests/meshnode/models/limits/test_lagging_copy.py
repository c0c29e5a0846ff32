"""A node whose copy of the ledger lags still changes limits correctly."""

import asyncio

import pytest

from consensus.machines.ledger import NONE, Rules
from meshnode.models.limits.remove_limit import end
from meshnode.state.replication.feed_follower import FeedFollower
from tests.meshnode.models.stub import Stub, completion
from tests.support.model_mesh import mesh
from tests.support.waiting import until


@pytest.fixture
async def leader_and_follower(monkeypatch):
    """The follower configures a limit for its model, and applies every change late."""
    async with (
        Stub(completion("hello")) as stub,
        mesh({}, {"gpt": {"base": stub.base, "requests_per_minute": 12}}, voters=1) as nodes,
    ):
        await until(lambda: all(node.models.limits.ledger.rules("model gpt") for node in nodes))
        apply, loop = FeedFollower._apply, asyncio.get_running_loop()
        monkeypatch.setattr(FeedFollower, "_apply", lambda *arguments: loop.call_later(0.2, apply, *arguments))
        yield nodes


async def test_a_reload_restores_a_limit_that_was_just_removed(leader_and_follower):
    leader, follower = leader_and_follower
    await leader.models.limits.set("model gpt", NONE, "configuration")
    assert follower.models.limits.ledger.rules("model gpt") is not None
    await follower.models.reload()
    await until(lambda: leader.models.limits.ledger.rules("model gpt") == Rules(requests=12))


async def test_removal_covers_a_spelling_that_was_just_limited(leader_and_follower):
    leader, follower = leader_and_follower
    await leader.models.limits.set("user Alice", Rules(parallel=3))
    assert follower.models.limits.ledger.rules("user Alice") is None
    await end(follower.mesh, "user alice")
    await until(lambda: leader.models.limits.ledger.rules("user Alice") is None)
