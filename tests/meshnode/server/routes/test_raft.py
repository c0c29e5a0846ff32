"""Resolving the target node of a Raft membership change."""

from __future__ import annotations

import pytest

from meshnode.errors import InvalidInput
from meshnode.mesh import Member, MemberState
from meshnode.server.routes.raft import RaftChangeBody, absent_nodes, resolve_target


def member(name: str, node_id: str, state: MemberState = "alive") -> Member:
    return Member(name=name, node_id=node_id, state=state, address="127.0.0.1:1")


MEMBERS = [member("a", "id-a"), member("b", "id-old", "dead"), member("b", "id-new"), member("c", "id-c", "dead")]
DECIDING = ("id-a", "id-old", "gone-for-long")


def test_unknown_node_is_rejected() -> None:
    with pytest.raises(
        InvalidInput, match=r"no node is called 'b2', so nothing was changed; did you mean 'b'\? known nodes: a, b, c"
    ):
        resolve_target(RaftChangeBody("remove", "b2"), MEMBERS, DECIDING)
    with pytest.raises(InvalidInput, match="c is neither a voter nor a learner"):
        resolve_target(RaftChangeBody("remove", "c"), MEMBERS, DECIDING)


def test_the_short_id_of_the_member_list_is_accepted() -> None:
    node_id = "faeb47b59f8f21c9fbf158ae7f80b9d5"
    assert resolve_target(RaftChangeBody("remove", node_id[:12]), [member("a", node_id, "dead")], [node_id]) == node_id


def test_a_stopped_node_without_a_vote_can_be_removed_for_the_sake_of_its_runs() -> None:
    assert resolve_target(RaftChangeBody("remove", "c"), MEMBERS, DECIDING, ["id-c"]) == "id-c"


def test_a_predecessor_is_not_removed_in_place_of_a_server_that_still_looks_alive() -> None:
    assert list(absent := absent_nodes(MEMBERS, ["id-old"])) == ["id-c"]
    assert resolve_target(RaftChangeBody("remove", "b"), MEMBERS, ["id-a", "id-new"], absent) == "id-new"


def test_duplicate_name_resolves_by_operation() -> None:
    assert resolve_target(RaftChangeBody("remove", "b"), MEMBERS, DECIDING) == "id-old"
    assert resolve_target(RaftChangeBody("add", "b"), MEMBERS, DECIDING) == "id-new"
    assert resolve_target(RaftChangeBody("remove", "gone-for-long"), MEMBERS, DECIDING) == "gone-for-long"
    twice = [member("a", "id-1"), member("a", "id-2")]
    with pytest.raises(InvalidInput, match="2 nodes are called 'a'; specify one by its id: id-1, id-2"):
        resolve_target(RaftChangeBody("add", "a"), twice, ())
