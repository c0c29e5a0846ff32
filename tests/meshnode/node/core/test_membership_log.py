"""Logging of membership changes."""

from __future__ import annotations

import pytest
import structlog

import meshnode
from meshnode.mesh import Member, MemberChange, MemberState, Role
from meshnode.node.core import membership_log
from meshnode.node.core.membership_log import MembershipLog
from tests.meshnode.nodes import Nodes, crash
from tests.support.waiting import until


def member(name: str, state: MemberState = "alive", *, role: Role = "node", since: int = 1) -> Member:
    return Member(name=name, node_id=name, state=state, address="h:1", role=role, incarnation=since)


def logged(*changes: MemberChange) -> list[tuple[str, str]]:
    call = MembershipLog("me", lambda: [member("me"), member("b"), member("c", "dead"), member("d", role="client")])
    call.record(MemberChange(member("me", since=100), None))
    with structlog.testing.capture_logs() as logs:
        for change in changes:
            call.record(change)
        call.flush()
    return [(one["log_level"], one["event"]) for one in logs]


async def test_others_log_that_a_node_died_came_back_and_left(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(membership_log, "GATHER_S", 0.01)
    nodes = Nodes()
    identity = meshnode.core.node_identity.load_identity(None)

    async def start_b() -> meshnode.Node:
        settings = {"port": 0, "http": False, "workers": 0, "gossip_profile": "local", "leave_timeout_s": 0.5}
        config = meshnode.Config(name="b", seeds=[nodes["a"].ready["gossip"]], **settings)
        node = meshnode.Node(config, identity=identity)
        await node.start()
        return node

    await nodes.start("a")
    try:
        with structlog.testing.capture_logs() as logs:
            for node, expected in ((await start_b(), "b died, or can't be reached"), (None, "b left")):
                if node is not None:
                    await crash(node)
                else:
                    node = await start_b()
                    await until(lambda: any(one["event"] == "b came back" for one in logs), "the return in the log")
                    await node.stop()
                await until(lambda expected=expected: any(one["event"] == expected for one in logs), expected)  # type: ignore[misc]
    finally:
        await nodes["a"].stop()


async def test_simultaneous_changes_share_one_line() -> None:
    died = [MemberChange(member(f"n{number:03}", "dead"), "suspect") for number in range(300)]
    ((level, line),) = logged(*died)
    assert level == "warning"
    assert line.startswith("300 nodes (n000, n001")
    assert line.endswith("and 292 more) died, or can't be reached")


async def test_routine_updates_are_not_logged() -> None:
    assert (
        logged(
            MemberChange(member("b"), "alive"),  # its load changed
            MemberChange(member("b", "suspect"), "alive"),
            MemberChange(member("b"), "suspect"),
            MemberChange(member("old"), None),  # it was there before this node joined
            MemberChange(member("gone", "dead"), None),
        )
        == []
    )
    assert logged(MemberChange(member("new", since=101), None)) == [("info", "new joined")]


async def test_clients_are_logged_at_debug_level() -> None:
    gone = MemberChange(member("cli", "left", role="client"), "alive")
    assert logged(gone) == [("debug", "client cli left")]
