"""Compaction and streaming (§7)."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from consensus.errors import ProtocolViolation
from consensus.raft import Snapshot
from consensus.raft.effects import LoadChunk
from consensus.raft.log import Log
from consensus.raft.messages import AppendReply, Entry, SnapshotChunk, SnapshotReply, TimeoutNow
from tests.consensus.raft.cluster import SETTINGS, Cluster, Node, T, node

DATA = b"all that was written so far"


def chunk(request: LoadChunk) -> tuple[bytes, bool]:
    end = request.offset + 10
    return DATA[request.offset : end], end >= len(DATA)


def serve_loads(cluster: Cluster, leader: Node) -> None:
    """Act as the driver, loading ten-byte chunks until no more are requested."""
    while leader.loads:
        request = leader.loads.pop(0)
        data, done = chunk(request)
        leader.do(leader.core.chunk_loaded(request, data, done=done))
        cluster.settle()


def behind() -> tuple[Cluster, Node, Node]:
    """Return a cluster in which node c missed entries that the leader has compacted."""
    cluster = Cluster("abc")
    a = cluster.elect("a")
    cluster.isolate("c")
    cluster.propose("a", b"x", b"y", b"z")
    cluster.settle()
    a.do(a.core.compacted(a.core.snapshot()))
    assert a.core.state.log.base_index == 5
    cluster.heal()
    return cluster, a, cluster["c"]


def test_lagging_follower_gets_the_snapshot_then_entries() -> None:
    cluster, a, c = behind()
    cluster.tick(4)
    serve_loads(cluster, a)
    assert c.aside == DATA
    assert [snapshot.index for snapshot in c.restored] == [5]
    assert c.core.configuration == a.core.configuration
    cluster.propose("a", b"w")
    cluster.settle()
    assert c.applied == [b"w"]
    assert c.core.commit_index == 6


def test_lost_chunk_is_retried_and_duplicate_is_stored_once() -> None:
    cluster, a, c = behind()
    cluster.tick(4)
    request = a.loads.pop(0)
    data, done = chunk(request)
    a.do(a.core.chunk_loaded(request, data, done=done))
    (message,) = [message for to, message in a.take() if isinstance(message, SnapshotChunk)]
    assert c.step("a", message) == [SnapshotReply(2, 5, 10)]
    assert c.step("a", message) == [SnapshotReply(2, 5, 10)]
    assert c.aside == DATA[:10]
    c.take()  # both answers are lost
    for _ in range(T + 2):
        a.tick()
        a.step("b", AppendReply(2, 5, 0))
    assert not a.loads, "the chunk may still be in transit"
    cluster.tick(2)
    assert [(each.offset, each.to) for each in a.loads] == [(0, "c")]
    serve_loads(cluster, a)
    assert c.aside == DATA
    assert c.core.commit_index == 5


def test_snapshot_is_not_acknowledged_or_applied_until_durable() -> None:
    cluster, a, c = behind()
    cluster.tick(4)
    c.is_slow = True
    serve_loads(cluster, a)
    assert c.restored == []
    cluster.tick(4)  # heartbeats are answered meanwhile
    assert c.restored == []
    assert a.core.state.leadership is not None
    assert a.core.state.leadership.progress["c"].match_index < 5
    c.sync()
    assert [snapshot.index for snapshot in c.restored] == [5]
    cluster.settle()
    assert a.core.state.leadership.progress["c"].match_index == 5


def test_crash_before_the_snapshot_is_durable_keeps_the_old_state() -> None:
    cluster, a, c = behind()
    cluster.tick(4)
    c.is_slow = True
    serve_loads(cluster, a)
    c.restart()
    assert c.core.state.snapshot == Snapshot(0, 0)
    assert c.core.state.log.last_index == 2


def test_redundant_snapshot_keeps_later_entries() -> None:
    a = node("abc", [1, 1, 1, 1])
    message = SnapshotChunk(1, Snapshot(3, 1, a.core.configuration), 0, b"", True)
    assert a.step("b", message) == [AppendReply(1, 3, 0)]
    assert (a.terms(), a.applied) == ([1, 1, 1, 1], [b"1.1", b"2.1", b"3.1"])
    assert a.restored == []


def test_chunks_of_another_term_s_leader_are_not_mixed_in() -> None:
    c = behind()[2]
    snapshot = Snapshot(5, 2, c.core.configuration)
    c.step("a", SnapshotChunk(2, snapshot, 0, b"first half", False))
    assert c.step("b", SnapshotChunk(3, snapshot, 10, b"second half", True)) == [SnapshotReply(3, 5, 0)]
    assert c.restored == []


def test_a_snapshot_that_is_gone_is_replaced_by_the_newest() -> None:
    cluster, a, c = behind()
    cluster.tick(4)
    cluster.propose("a", b"v")
    cluster.settle()
    a.do(a.core.compacted(a.core.snapshot()))
    request = a.loads.pop(0)
    a.do(a.core.chunk_loaded(request, None, done=False))
    serve_loads(cluster, a)
    assert [snapshot.index for snapshot in c.restored] == [6]


def test_follower_behind_the_compacted_log_can_be_removed() -> None:
    """Found by seed 279: the final Append to a removed follower needed the term of a compacted entry."""
    cluster, a, _ = behind()
    a.do(a.core.change_configuration("ab"))
    cluster.settle(keep=lambda message: not isinstance(message, SnapshotChunk))
    assert a.core.configuration.voters == ("a", "b")
    assert not a.core.configuration.outgoing


def test_node_does_not_campaign_while_installing_a_snapshot() -> None:
    cluster, a, c = behind()
    cluster.tick(4)
    c.is_slow = True
    serve_loads(cluster, a)
    assert c.core.state.restoring is not None
    c.take()
    c.do(c.core.step("a", TimeoutNow(2)))
    assert c.core.term == 2


def test_an_acknowledgment_past_the_end_of_the_log_is_a_violation() -> None:
    cluster = Cluster("abc", settings=SETTINGS)
    a = cluster.elect("a")
    with pytest.raises(ProtocolViolation):
        a.core.step("b", AppendReply(2, 99, 0))


@given(st.lists(st.integers(0, 9), max_size=12), st.integers(0, 12), st.integers(0, 40), st.data())
def test_retained_entries_are_bounded_in_bytes(sizes: list[int], gone: int, limit: int, data: st.DataObject) -> None:
    log = Log(3, 1, [Entry(1, bytes(size)) for size in sizes])
    log.compact(3 + min(gone, len(sizes)))
    last = data.draw(st.integers(log.base_index, log.last_index))
    first = log.first_within(last, limit)
    stored_sizes = [len(entry.data) for entry in log.slice(first, last)]
    assert sum(stored_sizes) <= limit
    if first > log.base_index + 1:
        assert sum(stored_sizes) + len(log.slice(first - 1, first - 1)[0].data) > limit, "and as much as fits"
