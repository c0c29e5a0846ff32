"""Which node an operator means who steers the voters."""

from __future__ import annotations

import pytest

from meshnode.errors import InvalidInput
from meshnode.mesh import Member, MemberState
from meshnode.server.routes.raft import Change, one_meant


def member(name: str, node_id: str, state: MemberState = "alive") -> Member:
    return Member(name=name, node_id=node_id, state=state, address="127.0.0.1:1")


MEMBERS = [member("a", "id-a"), member("b", "id-old", "dead"), member("b", "id-new"), member("c", "id-c", "dead")]
DECIDING = ("id-a", "id-old", "gone-for-long")


def test_a_node_that_is_not_there_is_no_success() -> None:
    with pytest.raises(InvalidInput, match=r"no node is called 'b2', so nothing was changed; there is: a, b, c"):
        one_meant(Change("remove", "b2"), MEMBERS, DECIDING)
    with pytest.raises(InvalidInput, match="c neither votes nor learns"):
        one_meant(Change("remove", "c"), MEMBERS, DECIDING)


def test_of_two_with_one_name_the_dead_one_is_removed_and_the_living_one_added() -> None:
    assert one_meant(Change("remove", "b"), MEMBERS, DECIDING) == "id-old"
    assert one_meant(Change("add", "b"), MEMBERS, DECIDING) == "id-new"
    assert one_meant(Change("remove", "gone-for-long"), MEMBERS, DECIDING) == "gone-for-long"
    twice = [member("a", "id-1"), member("a", "id-2")]
    with pytest.raises(InvalidInput, match="2 nodes are called 'a'; say which by its id: id-1, id-2"):
        one_meant(Change("add", "a"), twice, ())
