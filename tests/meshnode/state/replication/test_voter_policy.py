from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from consensus.raft.configuration import Configuration
from meshnode.mesh import Member
from meshnode.state.replication.voter_policy import next_configuration

NODES = [f"n{number}" for number in range(8)]
KINDS: dict[str, dict[str, Any]] = {
    "server": {},
    "laptop": {"battery": True},
    "nat": {"outbound_only": True},
    "diskless": {"diskless": True},
    "job": {"batch_job": True},
    "always": {"voter": "always", "battery": True},
    "never": {"voter": "never"},
    "client": {"role": "client"},
}


def members(kinds: dict[str, str], nodes: Iterable[str]) -> dict[str, Member]:
    fields = {node: {"voter": "auto", **KINDS[kinds.get(node, "server")]} for node in nodes}
    return {node: Member(name=node, node_id=node, state="alive", address="h:1", **fields[node]) for node in fields}


def decide(
    voters: str,
    learners: str = "",
    *,
    living: str,
    dead: str = "",
    leaving: str = "",
    level: str = "",
    silent: str = "",
    target: int = 5,
    **kinds: str,
) -> tuple[str, str] | None:
    """Each letter is a node; the leader is the first voter. kinds: the nodes of each of KINDS; others are servers."""
    configuration = next_configuration(
        Configuration(tuple(sorted(voters)), tuple(sorted(learners))),
        me=voters[0],
        members=members({node: kind for kind, nodes in kinds.items() for node in nodes}, "abcdefg"),
        living=set(living),
        dead=set(dead),
        leaving=set(leaving),
        level=set(level),
        silent=set(silent + dead),
        target=target,
    )
    return ("".join(configuration.voters), "".join(configuration.learners)) if configuration is not None else None


@pytest.mark.parametrize(
    ("situation", "wanted"),
    [
        ({"voters": "a", "living": "a"}, None),
        ({"voters": "a", "living": "ab"}, ("a", "b")),
        ({"voters": "a", "learners": "b", "living": "ab", "level": "b"}, None),
        ({"voters": "a", "learners": "b", "living": "abc", "level": "b"}, ("a", "bc")),
        ({"voters": "a", "learners": "bc", "living": "abc", "level": "b"}, None),
        ({"voters": "a", "learners": "bc", "living": "abc", "level": "bc"}, ("abc", "")),
        ({"voters": "abc", "learners": "de", "living": "abcdefg", "level": "de"}, ("abcde", "")),
        ({"voters": "abcde", "living": "abcdefg"}, None),
    ],
)
def test_joiners_learn_then_vote_in_odd_numbers(situation: dict[str, str], wanted: tuple[str, str] | None) -> None:
    assert decide(**situation) == wanted  # type: ignore[arg-type]


def test_dead_voter_is_replaced_by_a_caught_up_learner() -> None:
    assert decide("abc", living="abd", dead="c", target=3) == ("abc", "d")
    assert decide("abc", "d", living="abd", dead="c", target=3) is None
    assert decide("abc", "d", living="abd", dead="c", level="d", target=3) == ("abd", "")


def test_one_new_server_replaces_one_of_two_dead_voters() -> None:
    assert decide("abcde", "f", living="abcf", dead="de", level="f") == ("abcdf", "")


def test_a_dead_voter_without_a_replacement_keeps_its_vote() -> None:
    assert decide("abc", living="ab", dead="c") is None


def test_a_leaving_voter_is_dropped_and_the_number_stays_odd() -> None:
    assert decide("abc", living="abc", leaving="c") == ("a", "b")


def test_the_last_voter_hands_over_before_it_leaves() -> None:
    assert decide("a", living="ab", leaving="a") == ("a", "b")
    assert decide("a", living="a", leaving="a") is None
    assert decide("a", "b", living="ab", leaving="a", level="b") == ("b", "")


def test_nothing_changes_during_a_configuration_change() -> None:
    joint = Configuration(("a", "b", "c"), (), ("a",))
    nobody: dict[str, Any] = dict.fromkeys(("dead", "leaving", "level", "silent"), frozenset())
    assert next_configuration(joint, me="a", members={}, living={"a"}, target=5, **nobody) is None


@pytest.mark.parametrize("kind", ["laptop", "nat", "diskless", "job"])
def test_unsteady_nodes_vote_only_without_a_steadier_host(kind: str) -> None:
    assert decide("a", "bc", living="abc", level="bc", **{kind: "bc"}) is None
    assert decide("a", "bc", living="abc", level="bc", **{kind: "abc"}) == ("abc", "")
    assert decide("abc", living="abcd", target=3, **{kind: "abc"}) == ("abc", "d"), "a server gets a log first"
    assert decide("abc", "d", living="abcd", level="d", **{kind: "abc"}) == ("d", "abc")
    assert decide("abc", living="a", dead="bc", **{kind: "bc"}) == ("a", "")


def test_a_laptop_is_steadier_than_nodes_that_may_never_return() -> None:
    assert decide("b", "acd", living="abcd", level="acd", laptop="a", job="b", diskless="c", nat="d") == ("a", "bcd")


def test_three_servers_keep_three_votes() -> None:
    assert decide("abc", "de", living="abcde", level="de", laptop="de") is None
    assert decide("abc", "de", living="abde", dead="c", level="de", laptop="de") is None


def test_the_last_server_hands_over_only_to_a_host_that_returns() -> None:
    assert decide("a", "b", living="ab", leaving="a", level="b", laptop="b") == ("b", "")
    assert decide("a", "b", living="ab", leaving="a", level="b", laptop="b", silent="b") is None
    for kind in ("nat", "diskless", "job"):
        assert decide("a", "b", living="ab", leaving="a", level="b", **{kind: "b"}) is None
    assert decide("a", "b", living="ab", leaving="a", level="b", diskless="a", job="b") == ("b", "")


def test_the_remaining_vote_goes_to_a_responsive_node() -> None:
    assert decide("abc", living="ac", dead="b", leaving="a") == ("c", "")
    assert decide("abc", living="abc", silent="b", leaving="a") == ("c", "b")


def test_voter_always_votes_and_counts_as_steady() -> None:
    assert decide("a", "bc", living="abc", level="bc", always="bc") == ("abc", "")
    assert decide("a", "bc", living="abc", level="bc", always="b", laptop="c") == ("ab", "c")
    assert decide("a", "bc", living="abc", level="bc", always="b", laptop="ac") == ("b", "ac")
    assert decide("abc", "d", living="abcd", level="d", always="d", target=3) == ("abd", "")


@pytest.mark.parametrize("kind", ["never", "client"])
def test_a_founder_that_may_not_vote_leads_until_another_node_can(kind: str) -> None:
    assert decide("a", living="ab", **{kind: "ab"}) is None
    assert decide("a", living="ab", job="b", **{kind: "a"}) == ("a", "b")
    assert decide("a", "b", living="ab", level="b", job="b", **{kind: "a"}) == ("b", "")


@given(
    st.sets(st.sampled_from(NODES), min_size=1),
    st.sets(st.sampled_from(NODES)),
    st.sets(st.sampled_from(NODES)),
    st.sets(st.sampled_from(NODES)),
    st.sets(st.sampled_from(NODES)),
    st.sampled_from([1, 3, 5, 7]),
    st.dictionaries(st.sampled_from(NODES), st.sampled_from(sorted(KINDS))),
)
def test_policy_converges_to_an_odd_number_of_voters(
    voters: set[str],
    learners: set[str],
    dead: set[str],
    leaving: set[str],
    level: set[str],
    target: int,
    kinds: dict[str, str],
) -> None:
    ordered = sorted(voters)
    me = ordered[0]
    living = set(NODES) - dead
    now = Configuration(tuple(ordered), tuple(sorted(learners - voters)))
    for _ in range(6):
        configuration = next_configuration(
            now,
            me=me,
            members=members(kinds, NODES),
            living=living | {me},
            dead=dead - {me},
            leaving=leaving - {me},
            level=level,
            silent=dead - {me},
            target=target,
        )
        if configuration is None:
            return
        if configuration.voters != now.voters:
            assert len(configuration.voters) % 2 == 1 or "always" in kinds.values()
            assert 2 * len(set(configuration.voters) - (dead - {me})) > len(configuration.voters), "it can commit"
        assert me in configuration.voters or kinds
        assert not set(configuration.voters) & set(configuration.learners)
        assert not (leaving - {me}) & configuration.members
        now = configuration
        if me not in now.voters:
            me = min(set(now.voters) - dead)
    raise AssertionError("the decision never settles")
