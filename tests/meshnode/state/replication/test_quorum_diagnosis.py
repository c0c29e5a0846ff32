"""Diagnosis of a lost quorum."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from meshnode.errors import NoLeader, OutcomeUnknown
from meshnode.mesh import Member, MemberState
from meshnode.state.replication.quorum_diagnosis import NAMES_FILE, QuorumDiagnosis
from tests.meshnode.nodes import Nodes, crash
from tests.support.waiting import until


def members(states: dict[str, MemberState], **traits: Any) -> list[Member]:
    return [Member(name=f"host-{id_}", node_id=id_, state=one, address="h:1", **traits) for id_, one in states.items()]


def problem(states: dict[str, MemberState], voters: str = "abc", **traits: Any) -> str | None:
    return QuorumDiagnosis(lambda: members(states, **traits), None).explain(list(voters))


async def test_health_and_errors_name_the_missing_voters(nodes: Nodes, tmp_path: Path) -> None:
    first, *others = await nodes.start_voters(3, tmp_path)
    await first.variables.register("x", int, 0)
    follower = await nodes.start("follower", voter="never")
    await until(lambda: len(follower.status()["voters"]) == 3, "the follower to know the voters")
    await crash(*others)
    expected = "1 of 3 voters is up; waiting for n2, n3"
    for node in (first, follower):
        await until(lambda node=node: node.health()["consensus"].get("problem") == f"no leader: {expected}", expected)
        assert node.health()["consensus"]["status"] == "degraded"
        with pytest.raises((NoLeader, OutcomeUnknown), match=expected):
            await node.variables.set("x", 1, timeout_s=0.1)


def test_no_problem_is_reported_with_a_quorum() -> None:
    assert problem({"a": "alive", "b": "alive", "c": "dead"}) is None
    assert problem({"a": "alive", "b": "suspect", "c": "suspect"}) is not None, "they are silent already"
    assert problem({"a": "alive", "b": "left"}) == "1 of 3 voters is up; waiting for c, host-b"


def test_a_node_that_knows_no_voters_names_its_unreachable_peers() -> None:
    assert problem({"a": "alive", "b": "dead"}, voters="") == "no voter has responded; cannot reach host-b"
    assert problem({"a": "alive"}, voters="") is None


def test_voters_without_a_log_are_not_worth_restarting() -> None:
    assert "a restart will not help" in str(problem({"a": "alive", "b": "dead", "c": "dead"}, diskless=True))


def test_names_outlive_the_member_list_and_the_process(tmp_path: Path) -> None:
    QuorumDiagnosis(lambda: members({"a": "alive"}), tmp_path).remember(["a"])
    assert QuorumDiagnosis(list, tmp_path).explain(["a"]) == "0 of 1 voter is up; waiting for host-a"
    (tmp_path / NAMES_FILE).write_bytes(b"\xff[")
    assert QuorumDiagnosis(list, tmp_path).explain(["a"]) == "0 of 1 voter is up; waiting for a"
