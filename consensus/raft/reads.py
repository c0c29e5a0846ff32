"""Linearizable reads without a log entry (§8; dissertation §6.4).

A read is served at the commit index from when it was requested, once this node has proved that it was still leader:

    ReadIndex   A majority acknowledges a heartbeat round started after the request. One round covers all queued reads.
    lease       A majority acknowledged a round started less than `lease_ticks` ago. Those voters reject candidates for
                `election_timeout_ticks`, or `vacancy_ticks` if their link to the leader broke. This needs no messages
                but relies on accurate ticks from every driver. See `Raft.holds_lease`.

Both require a committed entry from the leader's own term; until then its commit index may be stale.
"""

from __future__ import annotations

from operator import attrgetter
from typing import Any

from consensus.errors import NotLeader
from consensus.raft import commit, replication
from consensus.raft.durability import send
from consensus.raft.effects import ReadReady
from consensus.raft.messages import ReadIndex, ReadIndexReply
from consensus.raft.state import ReadRound, State

_round, _confirmed_at = attrgetter("round"), attrgetter("confirmed_at")


def read(state: State, ids: list[Any]) -> None:
    """Start reads, forwarding them if this is a follower. Raises NotLeader without a leader or on a non-member."""
    if state.leadership is None and (state.leader is None or state.id not in state.configuration.members):
        raise NotLeader(state.leader)  # a non-member would never apply the read index
    state.waiting_reads.extend(ids)
    if state.leadership is not None:
        request_confirmation(state)
    else:
        _forward_to_leader(state)


def request_confirmation(state: State) -> None:
    """Start a heartbeat round for the queued reads, unless one is in progress."""
    leadership = replication.require_leadership(state)
    if leadership.pending_reads is not None or not knows_commit(state):
        return
    if state.waiting_reads or leadership.waiting_followers:
        leadership.pending_reads = ReadRound(
            leadership.round + 1, state.commit_index, state.waiting_reads, leadership.waiting_followers
        )
        state.waiting_reads, leadership.waiting_followers = [], {}
        replication.heartbeat(state)
        confirm(state)


def confirm(state: State) -> None:
    """Complete the reads whose round a majority has acknowledged."""
    leadership = replication.require_leadership(state)
    pending = leadership.pending_reads
    if pending is None:
        return
    if replication.reached(state, leadership.round, _round) < pending.round:
        return
    leadership.pending_reads = None
    if pending.reads:
        state.out.append(ReadReady(pending.reads, pending.index))
    for follower, number in pending.followers.items():
        if follower in leadership.reserve:
            # it must apply up to the read index
            replication.send_entries(state, follower, leadership.progress[follower])
        send(state, follower, ReadIndexReply(state.term, number, pending.index, state.instance))
    request_confirmation(state)


def receive_read_index(state: State, source: str, message: ReadIndex) -> None:
    """Queue a follower's ReadIndex request."""
    if state.leadership is not None:
        state.leadership.waiting_followers[source] = message.id
        request_confirmation(state)


def receive_read_index_reply(state: State, source: str, message: ReadIndexReply) -> None:
    """Record the leader's read index; the forwarded reads complete once it is applied."""
    if source == state.leader and message.id == state.read_number and state.forwarded_reads:
        state.settled_reads.append((message.index, state.forwarded_reads))
        state.forwarded_reads = []
        commit.apply(state)
        _forward_to_leader(state)


def send_read_index(state: State) -> None:
    """Send or resend the pending ReadIndex request, which may have been lost."""
    if state.forwarded_reads and state.leader is not None:
        send(state, state.leader, ReadIndex(state.term, state.read_number))


def _forward_to_leader(state: State) -> None:
    """Forward all queued reads to the leader in one request, unless one is in flight."""
    if state.waiting_reads and not state.forwarded_reads:
        state.read_number += 1
        state.forwarded_reads, state.waiting_reads = state.waiting_reads, []
        send_read_index(state)


def knows_commit(state: State) -> bool:
    """Whether this leader has committed an entry of its own term."""
    return state.leadership is not None and state.commit_index >= state.leadership.first_index


def holds_lease(state: State) -> bool:
    """Whether no other leader can have been elected up to this tick."""
    leadership = state.leadership
    if leadership is None or not leadership.may_lease or not knows_commit(state):
        return False
    return state.now - replication.reached(state, state.now, _confirmed_at) < state.settings.lease_ticks
