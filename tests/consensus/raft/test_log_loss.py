"""A voter that loses its log rejoins under a new log epoch, as a different voter."""

from __future__ import annotations

from typing import Any

from consensus.raft import Configuration, HardState, Snapshot, Stored
from consensus.raft.effects import LostLog, Role
from consensus.raft.messages import AppendReject, AppendReply, LogLossNotice, Vote, VoteReply
from tests.consensus.raft.cluster import Cluster, Node, T


def written(commands: int = 3) -> Cluster:
    """Three voters, led by a, that all have some commands."""
    cluster = Cluster("abc")
    cluster.elect("a")
    for number in range(commands):
        cluster.propose("a", b"%d" % number)
        cluster.settle()
    cluster.tick(2)
    return cluster


def lose(node: Node, life: int = 7) -> None:
    """Wipe the node's disk and restart it with a new log epoch."""
    node.disk = Stored(HardState(life=life))
    node.restart()
    node.core.state.now = T


def lost_logs(node: Node) -> list[str]:
    return [effect.node for effect in node.effects if isinstance(effect, LostLog)]


def test_voter_that_lost_its_log_catches_up_and_regains_its_vote() -> None:
    cluster = written()
    lose(cluster["c"])
    cluster.tick(5)
    assert lost_logs(cluster["a"]) == ["c"]
    for node in cluster.nodes.values():
        assert node.core.configuration == Configuration(tuple("abc"), (), (), (0, 0, 7))
    assert cluster["c"].applied == cluster["a"].applied
    cluster.isolate("b")
    cluster.propose("a", b"by a and c")
    cluster.settle()
    assert cluster["a"].applied[-1] == b"by a and c"


def test_committed_entry_survives_the_loss_of_a_voter_log() -> None:
    cluster = written()
    cluster.isolate("b")
    cluster.propose("a", b"on a and c")
    cluster.settle()
    assert cluster["a"].applied[-1] == b"on a and c"
    lose(cluster["c"])
    cluster.heal()
    cluster.isolate("a")
    cluster.tick(5 * T)
    assert cluster["b"].core.role is not Role.LEADER
    assert cluster["c"].core.role is not Role.LEADER
    cluster.heal()
    cluster.tick(5 * T)
    assert {node.applied[-1] for node in cluster.nodes.values()} == {b"on a and c"}


def test_log_loss_does_not_allow_a_second_vote() -> None:
    cluster = Cluster("abc")
    a, b, c = cluster.nodes.values()
    term = c.core.term + 1
    assert c.step("b", Vote(term, 1, 1)) == [VoteReply(term, True)]
    lose(c)
    (again,) = c.step("a", Vote(term, 1, 1))
    assert again == VoteReply(term, True, 7), "by another voter, who is in no configuration"
    a.expire()
    a.take()
    a.core.state.votes.clear()
    a.do(a.core.step("b", VoteReply(a.core.term, False)))
    a.do(a.core.step("c", VoteReply(a.core.term, True, 7)))
    assert a.core.role is not Role.LEADER
    assert b.core.role is Role.FOLLOWER


def shorter(node: Node, entries: int) -> None:
    """Restore an older backup, without the node detecting the loss."""
    node.disk = Stored(node.disk.hard_state, Snapshot(), node.disk.entries[:entries])
    node.restart()


def test_leader_detects_lost_acknowledged_entries() -> None:
    cluster = written()
    c = cluster["c"]
    shorter(c, 2)
    cluster.tick(8)
    assert any("LogLossNotice" in line for line in cluster.log)
    assert c.core.state.life
    assert lost_logs(cluster["a"]) == ["c"]
    assert cluster["a"].core.configuration.epoch_of["c"] == c.core.state.life
    assert c.applied == cluster["a"].applied


def test_late_rejection_is_not_mistaken_for_log_loss() -> None:
    cluster = written()
    a = cluster["a"]
    peer = a.core.state.leadership.progress["c"]  # type: ignore[union-attr]

    def refuse(acked_round: int) -> list[Any]:
        return a.step("c", AppendReject(a.core.term, peer.next_index - 1, 1, 1, acked_round))

    assert refuse(peer.matched_round) == []
    a.core.state.leadership.round = peer.matched_round + 1  # type: ignore[union-attr]
    assert refuse(peer.matched_round + 1) == [LogLossNotice(a.core.term, 0)]


def test_reply_from_the_previous_epoch_does_not_count() -> None:
    cluster = written()
    a = cluster["a"]
    last = a.core.state.log.last_index
    lose(cluster["c"])
    cluster.tick(5)
    peer = a.core.state.leadership.progress["c"]  # type: ignore[union-attr]
    assert (peer.life, peer.match_index) == (7, a.core.state.log.last_index)
    a.step("c", AppendReply(a.core.term, last, 0))  # delayed from before the loss
    cluster.isolate("b")
    before = a.core.commit_index
    a.do(a.core.propose([b"x"]))
    a.step("c", AppendReply(a.core.term, a.core.state.log.last_index, 0))
    assert a.core.commit_index == before
    cluster.settle()
    assert a.applied[-1] == b"x"
