"""Diagnosis of a lost quorum."""

from __future__ import annotations

from typing import Any

from meshnode.mesh import Member, MemberState
from meshnode.node.quorum_diagnosis import lost_quorum
from tests.meshnode.nodes import Nodes, crash
from tests.waiting import until


def problem(states: dict[str, MemberState], leader: str | None = None) -> str | None:
    members = {name: Member(name=name, node_id=name, state=state, address="h:1") for name, state in states.items()}
    status: dict[str, Any] = {"leader": leader, "voters": ["a", "b", "c"]}
    return lost_quorum(status, members.get)


async def test_health_names_the_missing_voters(nodes: Nodes) -> None:
    first, *others = await nodes.start_voters(3)
    await crash(*others)
    told = await until(lambda: first.health()["consensus"].get("problem"), "the problem")
    await until(lambda: first.health()["consensus"]["problem"].endswith("bring back n2, n3"), "both to be missed")
    assert told.startswith("no leader: 1 of 3 voters is there")


def test_no_problem_is_reported_with_a_quorum() -> None:
    assert problem({"a": "alive", "b": "alive", "c": "dead"}) is None
    assert problem({"a": "alive", "b": "dead", "c": "dead"}, leader="a") is None
    assert problem({"a": "alive", "b": "suspect", "c": "suspect"}) is not None, "they are silent already"
    assert problem({"a": "alive", "b": "left"}) == "no leader: 1 of 3 voters is there; bring back b, c"
