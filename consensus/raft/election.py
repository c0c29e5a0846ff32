"""Leader election: ticks, pre-votes and votes (§5.2, §5.4.1; dissertation §4.2.3, §9.6)."""

from __future__ import annotations

from consensus.raft import deferred_followers, membership, reads, replication
from consensus.raft import transfer as handover
from consensus.raft.durability import persist_hard_state, send
from consensus.raft.effects import Role
from consensus.raft.messages import PreVote, PreVoteReply, TimeoutNow, Vote, VoteReply, extend_lineage, first_entry
from consensus.raft.roles import (
    become_follower,
    clear_role_state,
    failure_timeout_ticks,
    is_sticky,
    is_voter,
    leader_timeout_ticks,
    may_campaign,
    note_lateness,
    note_slowness,
    reset_countdown,
)
from consensus.raft.state import Leadership, State

RIVAL_TICKS = 3
TURN_TICKS = 2
#: Sleep interval of a non-voter without a leader, which can only wait for messages.
OUTSIDE_TICKS = 500
#: Failure timeouts without a majority's response after which a leader steps down.
QUORUM_TIMEOUTS = 4


def tick(state: State, elapsed: int) -> None:
    """Advance time by `elapsed` ticks and run the timers that are due."""
    state.now += elapsed
    note_lateness(state, elapsed)
    if state.leadership is not None:
        _tick_leader(state, state.leadership)
        return
    if state.leader is None and not state.durability.hard_state_is_durable:
        return  # the election is waiting for this node's own disk
    # After a stall a heartbeat may be waiting in the inbox, so count only the planned sleep.
    state.countdown -= min(elapsed, state.rest)
    if state.countdown + state.grace_ticks <= 0:
        reset_countdown(state)
        if not may_campaign(state):
            become_follower(state, state.term, None)  # forget the silent leader
        elif state.role is Role.CANDIDATE and not state.refusals:
            # The voters are slow or unreachable. A new term would discard the votes that are on their way.
            _broadcast(state, Vote(state.term, state.log.last_index, state.log.last_term))
        else:
            start_pre_vote(state)
    elif state.role is Role.PRE_CANDIDATE and (_is_early(state) or _is_time_to_retry(state)):
        _request_pre_votes(state)  # a rejecting voter's lease or rival campaign may have ended
    elif state.forwarded_reads and state.now % state.settings.retry_ticks == 0:
        reads.send_read_index(state)


def _is_time_to_retry(state: State) -> bool:
    return (state.now - state.pre_vote_at) % state.settings.retry_ticks == 0


def _is_early(state: State) -> bool:
    """Whether this node is campaigning early because its link to the leader broke; others may notice later."""
    return state.is_leader_link_lost and state.now - state.last_contact_at < state.settings.election_timeout_ticks


def lost(state: State, node: str) -> None:
    """Handle a broken link. If it was the leader's, campaign as soon as its lease must have expired.

    The leader has probably crashed. If not, the voters that still hear from it reject the pre-vote.
    """
    if state.role is not Role.FOLLOWER or state.leader != node:
        return
    state.is_leader_link_lost, state.grace_ticks = True, 0
    due = state.last_contact_at + leader_timeout_ticks(state) + 1 + _stagger_ticks(state, node)
    state.countdown = min(state.countdown, max(1, due - state.now))


def _stagger_ticks(state: State, gone: str) -> int:
    """Return a delay in ticks that staggers candidates, since all survivors notice a crash together.

    It is zero if a majority needs every survivor, because `outranks` then lets only one win the pre-vote.
    """
    deciders = state.configuration.deciders
    left = sorted(deciders - {gone}, reverse=True)
    if state.id not in left or len(left) <= len(deciders) // 2 + 1:
        return 0
    return TURN_TICKS * left.index(state.id)


def rest(state: State) -> int:
    """Return how many ticks the driver may sleep if no other event occurs."""
    leadership = state.leadership
    if leadership is not None:
        is_level = state.commit_index == state.log.last_index and leadership.announced_index >= state.commit_index
        is_idle = is_level and leadership.holding_since is None
        state.rest = leadership.heartbeat_at - state.now if is_idle else 1
    elif state.role is Role.FOLLOWER and not state.forwarded_reads:
        if state.leader is None and not is_voter(state):
            state.rest = OUTSIDE_TICKS
        else:  # capped, so that the countdown stays accurate and lost requests are retried soon
            state.rest = min(state.countdown - 1, state.settings.heartbeat_ticks)
    else:
        state.rest = 1
    state.rest = max(1, state.rest)
    return state.rest


def _tick_leader(state: State, leadership: Leadership) -> None:
    since = leadership.holding_since
    if since is not None and state.now - since >= state.settings.reserve_ticks:
        deferred_followers.spread(state)
    if handover.is_disk_outpaced(state):
        handover.resign(state)
    elif _has_lost_quorum(state):
        become_follower(state, state.term, None)
    elif state.now >= leadership.heartbeat_at:
        handover.maybe_hand_over(state)
        membership.readmit_voters(state)
        deferred_followers.relax(state)
        replication.heartbeat(state)
    elif state.commit_index == state.log.last_index:
        replication.announce(state, state.commit_index)


def _has_lost_quorum(state: State) -> bool:
    """Check-quorum: whether a majority has been silent for several failure timeouts.

    A follower waits for one message, and the leader for a round trip, so under sudden load the leader would give up
    first. Waiting costs little: followers that cannot hear it elect another anyway, and its read lease is much shorter.
    """
    last_contact_at = replication.reached(state, state.now, lambda peer: peer.contact_at + peer.grace_ticks)
    return state.now - last_contact_at > QUORUM_TIMEOUTS * failure_timeout_ticks(state)


def start_pre_vote(state: State) -> None:
    """Start a pre-vote, to check that an election can be won before incrementing the term."""
    clear_role_state(state)
    state.role, state.pre_vote_at = Role.PRE_CANDIDATE, state.now
    state.votes.add((state.id, state.life))
    _request_pre_votes(state)
    _count(state)


def start_election(state: State, *, transfer: bool = False) -> None:
    """Start a new term and request votes. The node's own vote counts once it is durable."""
    clear_role_state(state)
    state.role, state.election_at = Role.CANDIDATE, state.now
    persist_hard_state(state, state.term + 1, state.id)
    reset_countdown(state)
    _broadcast(state, Vote(state.term, state.log.last_index, state.log.last_term, transfer))


def own_vote_durable(state: State) -> None:
    """Count a candidate's own vote if it has become durable."""
    me = state.id, state.life
    if state.role is Role.CANDIDATE and state.durability.hard_state_is_durable and me not in state.votes:
        state.votes.add(me)
        _count(state)


def receive_pre_vote(state: State, source: str, message: PreVote) -> None:
    """Grant a pre-vote if this node would vote for the candidate and has no active leader. Changes no state."""
    granted = (
        message.term > state.term
        and not is_sticky(state)
        and state.log.is_up_to_date(message.last_index, message.last_term)
        and not outranks(state, source, message)
    )
    send(state, source, PreVoteReply(message.term if granted else state.term, granted, state.life))


def outranks(state: State, source: str, message: PreVote) -> bool:
    """Whether this node has just started a competing pre-vote and outranks the sender.

    This tie-break prevents split votes. This node may be unable to win, so it applies only briefly, or on a slow link
    until the sender has responded.
    """
    is_awaited = source in state.configuration.deciders and source not in state.responders
    is_rival = state.role is Role.PRE_CANDIDATE and (is_awaited or state.now - state.pre_vote_at < RIVAL_TICKS)
    log = state.log
    return is_rival and (log.last_term, log.last_index, state.id) > (message.last_term, message.last_index, source)


def receive_vote(state: State, source: str, message: Vote) -> None:
    """Grant one vote per term, to the first candidate whose log is at least as up to date (§5.2, §5.4.1)."""
    granted = (
        message.term == state.term
        and state.vote in (None, source)
        and state.log.is_up_to_date(message.last_index, message.last_term)
    )
    if granted and state.vote is None:
        persist_hard_state(state, state.term, source)
        reset_countdown(state)
    send(state, source, VoteReply(state.term, granted, state.life))


def receive_pre_vote_reply(state: State, source: str, message: PreVoteReply) -> None:
    """Count a response to the current pre-vote."""
    state.responders.add(source)
    if state.role is Role.PRE_CANDIDATE and message.term == state.term + (1 if message.granted else 0):
        (state.votes if message.granted else state.refusals).add((source, message.life))
        _count(state)


def receive_vote_reply(state: State, source: str, message: VoteReply) -> None:
    """Count a response in the current election. Only configured voters contribute to the majority.

    Its delay covers the link and both disks, and lengthens the timeouts of this node as a candidate or leader.
    """
    if state.vote == state.id and state.leader is None:
        note_slowness(state, state.now - state.election_at)
        state.countdown = max(state.countdown, state.election_at + failure_timeout_ticks(state) - state.now)
    if state.role is Role.CANDIDATE and message.term == state.term:
        (state.votes if message.granted else state.refusals).add((source, message.life))
        _count(state)


def receive_timeout_now(state: State, source: str, message: TimeoutNow) -> None:
    """Start an election at the leader's request, skipping the pre-vote because the leader is alive."""
    if message.term == state.term and source == state.leader and may_campaign(state):
        start_election(state, transfer=True)


def _request_pre_votes(state: State) -> None:
    state.refusals.clear()
    _broadcast(state, PreVote(state.term + 1, state.log.last_index, state.log.last_term))


def _broadcast(state: State, message: PreVote | Vote) -> None:
    for node in sorted(state.configuration.deciders - {state.id}):
        send(state, node, message)


def _count(state: State) -> None:
    if state.configuration.agreed(state.votes):
        if state.role is Role.PRE_CANDIDATE:
            start_election(state)
        else:
            _become_leader(state)
    elif state.configuration.agreed(state.refusals) and not (state.role is Role.PRE_CANDIDATE and _is_early(state)):
        become_follower(state, state.term, None)


def _become_leader(state: State) -> None:
    """Become leader and append a no-op, so that entries from earlier terms can be committed (§5.4.2, §8)."""
    clear_role_state(state)
    state.role, state.leader = Role.LEADER, state.id
    state.leadership = Leadership({}, first_index=state.log.last_index + 1)
    membership.watch_members(state)
    state.leadership.heartbeat_at = state.now + state.settings.heartbeat_ticks
    entries = [first_entry(state.term, state.instance)]
    state.lineage = extend_lineage(state.lineage, state.log.last_index + 1, entries)
    replication.append(state, entries)
