"""Ending a session is immediately visible to its owner, even if the local copy lags."""

from __future__ import annotations

import asyncio

import pytest

from meshnode import Config, Node
from meshnode.state.replication.feed_follower import FeedFollower
from meshnode.state.replication.messages import FeedPart
from meshnode.state.replication.write_submission import WriteSubmitter


async def test_ended_session_variables_are_gone_for_the_owner(monkeypatch: pytest.MonkeyPatch) -> None:
    apply = FeedFollower._apply

    def apply_later(follower: FeedFollower, part: FeedPart) -> None:
        asyncio.get_running_loop().call_later(0.2, apply, follower, part)

    settings = {"port": 0, "http": False, "gossip_profile": "local"}
    async with (
        Node(Config(name="one", workers=0, **settings)) as one,
        Node(Config(name="two", role="client", seeds=[one.ready["gossip"]], **settings)) as two,
    ):
        async with two.session() as session:
            await session.variables.register("attempt", int, 1)
            assert await two.variables.get("attempt", consistency="linearizable") == 1
            monkeypatch.setattr(FeedFollower, "_apply", apply_later)
            monkeypatch.setattr(WriteSubmitter, "_apply_locally", lambda *_: None)
        assert await two.variables.get("attempt", "gone") == "gone"
