from __future__ import annotations

import random

import msgspec
import pytest

from meshnode.errors import Unreachable
from meshnode.mesh import Member, MemberChange, MemberState
from meshnode.node.core.member_directory import MAX_CHANGES_PER_MEMBER, MemberDirectory
from meshnode.optimization.demos.vote_message import VoteMessage
from meshnode.programs.tasks.tool_calls import CallTool
from tests.meshnode.nodes import Nodes
from tests.support.waiting import until


def member(node_id: str, name: str, state: MemberState = "alive", incarnation: int = 0) -> Member:
    return Member(name=name, node_id=node_id, state=state, address="127.0.0.1:1", incarnation=incarnation)


def directory_of(*members: Member) -> MemberDirectory:
    directory = MemberDirectory()
    for one in members:
        directory.apply(MemberChange(one, None))
    return directory


def test_a_peer_is_found_by_id_and_by_name() -> None:
    directory = directory_of(member("a1", "anna"), member("b1", "bert"))
    assert directory.resolve("a1") == "a1"
    assert directory.resolve("bert") == "b1"


def test_unknown_peer_error_has_a_hint() -> None:
    with pytest.raises(Unreachable, match=r"no member is named 'carl'; `meshnode members` lists them"):
        directory_of(member("a1", "anna")).resolve("carl")


def test_shared_name_resolves_to_the_live_member() -> None:
    directory = directory_of(member("a1", "anna", "dead", 9), member("a2", "anna"))
    assert directory.resolve("anna") == "a2"
    directory.forget("a2")
    assert directory.resolve("anna") == "a1"


def test_a_renamed_member_loses_its_old_name() -> None:
    directory = directory_of(member("a1", "anna"))
    directory.apply(MemberChange(member("a1", "bea"), "alive"))
    assert directory.resolve("bea") == "a1"
    with pytest.raises(Unreachable):
        directory.resolve("anna")


def test_members_come_sorted_by_name() -> None:
    assert [one.name for one in directory_of(member("2", "b"), member("1", "a")).members()] == ["a", "b"]


def test_members_stay_sorted_across_changes() -> None:
    directory, known, rng = MemberDirectory(), {}, random.Random(1)
    for _ in range(500):
        node_id = str(rng.randrange(30))
        if rng.random() < 0.3:
            known.pop(node_id, None)
            directory.forget(node_id)
        else:
            known[node_id] = member(node_id, rng.choice("abc"), rng.choice(["alive", "dead"]))
            directory.apply(MemberChange(known[node_id], None))
        assert directory.members() == sorted(known.values(), key=lambda one: (one.name, one.node_id))


async def test_a_watch_sees_every_change_after_it_was_made_in_order() -> None:
    directory = directory_of(member("a1", "anna"))
    watch = directory.watch()
    directory.apply(MemberChange(member("b1", "bert"), None))
    directory.apply(MemberChange(member("b1", "bert", "dead"), "alive"))
    seen = [await anext(watch), await anext(watch)]
    assert [(change.member.name, change.member.state, change.before) for change in seen] == [
        ("bert", "alive", None),
        ("bert", "dead", "alive"),
    ]


async def test_load_updates_coalesce_without_losing_state_changes() -> None:
    anna = member("a1", "anna")
    directory = directory_of(anna)
    watch = directory.watch()

    def load(state: MemberState, before: MemberState) -> None:
        for busy in range(1000):
            directory.apply(MemberChange(msgspec.structs.replace(anna, state=state, busy=busy), before))
            before = state

    load("alive", "alive")
    load("suspect", "alive")
    load("alive", "suspect")
    assert len(watch._waiting) == 3
    seen = [await anext(watch) for _ in range(3)]
    assert [(change.before, change.member.state, change.member.busy) for change in seen] == [
        ("alive", "alive", 999),
        ("alive", "suspect", 999),
        ("suspect", "alive", 999),
    ]


async def test_slow_reader_gets_the_latest_changes_and_prior_state() -> None:
    anna, bert = member("a1", "anna"), member("b1", "bert")
    directory = directory_of(anna)
    watch = directory.watch()
    directory.apply(MemberChange(msgspec.structs.replace(anna, state="suspect"), "alive"))
    for _ in range(1000):
        directory.apply(MemberChange(msgspec.structs.replace(anna, state="dead"), "suspect"))
        directory.apply(MemberChange(anna, "dead"))
        directory.apply(MemberChange(msgspec.structs.replace(anna, state="suspect"), "alive"))
    directory.apply(MemberChange(bert, None))
    directory.apply(MemberChange(anna, "suspect"))
    seen = [await anext(watch) for _ in range(MAX_CHANGES_PER_MEMBER + 1)]
    of_anna = [change for change in seen if change.member.name == "anna"]
    assert of_anna[0].before == "alive", "as it was when the watch began"
    assert [(one.before, one.member.state) for one in of_anna[-3:]] == [
        ("dead", "alive"),
        ("alive", "suspect"),
        ("suspect", "alive"),
    ]
    assert [change.member.name for change in seen[-2:]] == ["bert", "anna"]
    assert not watch._waiting
    assert not watch._of


async def test_member_added_and_removed_unread_is_omitted() -> None:
    anna = member("a1", "anna")
    directory = directory_of(anna)
    watch = directory.watch()
    for number in range(100):  # clients, each with an id of its own
        client = member(f"c{number}", "client")
        directory.apply(MemberChange(client, None))
        directory.apply(MemberChange(msgspec.structs.replace(client, state="left"), "alive"))
        directory.forget(client.node_id)
    directory.apply(MemberChange(msgspec.structs.replace(anna, state="dead"), "alive"))
    directory.forget("a1")
    assert len(watch._waiting) == 1
    assert (await anext(watch)).member.state == "dead"


def test_departed_member_error_has_a_time_and_hint() -> None:
    directory = directory_of(member("a1", "anna"), member("b1", "bert", "left"))
    directory.raise_if_gone("a1")
    directory.apply(MemberChange(member("a1", "anna", "dead"), "suspect"))
    with pytest.raises(Unreachable, match=r"^anna died 0 s ago; start it again, or call another node$"):
        directory.raise_if_gone("a1")
    with pytest.raises(Unreachable, match=r"^bert left the mesh; start it again, or call another node$"):
        directory.raise_if_gone("b1")
    directory.apply(MemberChange(member("a1", "anna"), "dead"))
    directory.raise_if_gone("a1")


async def test_requests_to_a_dead_node_report_its_death() -> None:
    nodes = Nodes()
    try:
        caller = await nodes.start("asks")
        await nodes.start("host-b")
        await until(lambda: len(caller.members()) == 2, "both")
        await nodes.crash("host-b")
        await until(lambda: caller.members()[1].state == "dead", "its death")
        for call in (
            lambda: caller.call("host-b", "add", {"a": 1, "b": 2}),
            lambda: caller.call_tool("host-b", "add", {"a": 1, "b": 2}),
            lambda: anext(caller.mesh.stream("host-b", CallTool("add", b""))),
            lambda: caller.mesh.cast("host-b", VoteMessage("round", b"")),
        ):
            with pytest.raises(Unreachable, match=r"^host-b died \d+ s ago; start it again, or call another node$"):
                await call()
    finally:
        await nodes.close()
