"""A broken link to the leader speeds up elections without violating its lease."""

from __future__ import annotations

import msgspec
import pytest

from consensus.raft import Configuration, founding
from consensus.raft.effects import Role
from consensus.raft.messages import Append, PreVote, PreVoteReply
from tests.consensus.raft.cluster import SETTINGS, Node

PATIENT = msgspec.structs.replace(SETTINGS, election_timeout_ticks=100, lease_ticks=10, vacancy_ticks=12)


def follower(name: str, voters: str = "abc") -> Node:
    """A node that has just received a message from its leader, a."""
    one = Node(name, founding(Configuration(tuple(voters))), PATIENT)
    one.tick(200)
    one.step("a", Append(9, 1, 1, 1, 1, []))
    assert one.core.leader == "a"
    one.take()
    return one


def ticks_until_campaign(one: Node) -> int:
    for count in range(1, 200):
        one.tick()
        if one.core.role is Role.PRE_CANDIDATE:
            return count
    raise AssertionError("the node never campaigned")


def test_follower_campaigns_once_the_lease_has_expired() -> None:
    b = follower("b")
    b.do(b.core.lost("a"))
    assert ticks_until_campaign(b) == PATIENT.vacancy_ticks + 1


def test_broken_link_to_another_follower_is_ignored() -> None:
    b = follower("b")
    b.do(b.core.lost("c"))
    assert ticks_until_campaign(b) >= PATIENT.election_timeout_ticks


def test_leader_contact_restores_the_full_timeout() -> None:
    b = follower("b")
    b.do(b.core.lost("a"))
    b.tick(5)
    b.step("a", Append(9, 1, 1, 1, 2, []))
    assert ticks_until_campaign(b) >= PATIENT.election_timeout_ticks


@pytest.mark.parametrize(("waited", "granted"), [(11, False), (12, True)])
def test_disconnected_follower_votes_only_after_the_lease_expires(waited: int, granted: bool) -> None:
    c = follower("c")
    c.do(c.core.lost("a"))
    c.tick(waited)
    (response,) = c.step("b", PreVote(10, 1, 1))
    assert isinstance(response, PreVoteReply)
    assert response.granted is granted


def test_connected_follower_rejects_candidates() -> None:
    c = follower("c")
    c.tick(50)
    (response,) = c.step("b", PreVote(10, 1, 1))
    assert isinstance(response, PreVoteReply)
    assert not response.granted


def test_early_rejections_do_not_end_the_campaign() -> None:
    b = follower("b", "abcde")
    b.do(b.core.lost("a"))
    ticks_until_campaign(b)
    for other in "cde":
        b.step(other, PreVoteReply(9, False))
    assert b.core.role is Role.PRE_CANDIDATE
    b.take()
    b.tick()
    assert {to for to, message in b.take() if isinstance(message, PreVote)} == set("acde")


def test_four_survivors_of_five_stagger_their_campaigns() -> None:
    campaign_ticks = []
    for name in "bcde":
        one = follower(name, "abcde")
        one.do(one.core.lost("a"))
        campaign_ticks.append(ticks_until_campaign(one))
    assert campaign_ticks == [19, 17, 15, 13]
