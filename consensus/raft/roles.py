"""Role transitions and adaptive election timeouts."""

from __future__ import annotations

from consensus.raft.durability import persist_hard_state
from consensus.raft.effects import ReadFailed, Role
from consensus.raft.state import State

#: Moving-average weight: one stall means little, but an overloaded machine stalls repeatedly.
LATENESS_WEIGHT = 1 / 16
LATENESS_FACTOR = 4
#: Peer stalls are rare and long, so use a decaying maximum instead of an average.
SLOWNESS_FACTOR = 2
SLOW_FOR_TIMEOUTS = 40


def note_lateness(state: State, elapsed: int) -> None:
    """Update the moving average of how far the driver overshoots its planned sleep."""
    late = min(max(0, elapsed - state.rest), 4 * state.settings.election_timeout_ticks)
    state.lateness += (late - state.lateness) * LATENESS_WEIGHT


def note_slowness(state: State, ticks: int) -> None:
    """Record a heartbeat interval, or the time that a heartbeat or vote took to be answered, in ticks."""
    settings = state.settings
    late = min(max(0, ticks - settings.heartbeat_ticks), 4 * settings.election_timeout_ticks)
    if late and late >= slowness(state):
        state.slow_by, state.slow_at = late, state.now


def slowness(state: State) -> float:
    """Return the worst recent heartbeat delay in ticks, decaying over time."""
    if not state.slow_by:
        return 0.0
    decay_ticks = SLOW_FOR_TIMEOUTS * state.settings.election_timeout_ticks
    return state.slow_by * max(0.0, 1 - (state.now - state.slow_at) / decay_ticks)


def failure_timeout_ticks(state: State) -> int:
    """Return the ticks of silence after which a leader or follower is considered down.

    The timeout grows when this node or its peers have recently stalled. Otherwise an overloaded cluster, such as
    hundreds of processes on a few cores, would spend all its time on elections.
    """
    late = max(LATENESS_FACTOR * state.lateness, SLOWNESS_FACTOR * slowness(state))
    return state.settings.election_timeout_ticks + int(late)


def reset_countdown(state: State) -> None:
    """Restart the election timer, with jitter to make split votes rare (§5.2).

    The jitter is up to half the timeout, less than in the paper, because `election.outranks` breaks ties.
    """
    minimum = failure_timeout_ticks(state)
    state.timeout = state.countdown = minimum + state.rng.randrange(max(1, minimum // 2))


def become_follower(state: State, term: int, leader: str | None) -> None:
    """Become a follower of `leader` (None if unknown) in `term`."""
    if term > state.term:
        persist_hard_state(state, term, None)
    elif leader is not None and leader == state.leader and state.role is Role.FOLLOWER:
        return
    if state.role is not Role.FOLLOWER or leader is not None:
        reset_countdown(state)
    clear_role_state(state)
    state.role = Role.FOLLOWER
    state.leader = leader


def clear_role_state(state: State) -> None:
    """Clear all role-specific state and fail pending reads."""
    pending = state.leadership.pending_reads if state.leadership else None
    failed = (pending.reads if pending else []) + state.forwarded_reads + state.waiting_reads
    if failed:
        state.out.append(ReadFailed(failed))
    state.forwarded_reads, state.waiting_reads = [], []
    state.leadership = None
    state.leader = None
    state.votes.clear()
    state.refusals.clear()
    state.responders.clear()
    state.grace_ticks = 0
    state.matched_index = state.commit_index
    state.acked_round = 0
    state.incoming = None


def is_sticky(state: State) -> bool:
    """Whether to reject candidates because the current leader may still hold a lease (dissertation §4.2.3).

    Always true on the leader, which steps down through check-quorum instead.
    """
    return state.role is Role.LEADER or state.now - state.last_contact_at < leader_timeout_ticks(state)


def leader_timeout_ticks(state: State) -> int:
    """Return how many ticks after leader contact this node keeps rejecting candidates."""
    settings = state.settings
    minimum = settings.election_timeout_ticks
    return min(minimum, settings.vacancy_ticks) if state.is_leader_link_lost else minimum


def disk_timeout_ticks(state: State) -> int:
    """Return the ticks after which a write is overdue. A disk that is slow but steady has not stalled."""
    return state.settings.disk_timeout_ticks + SLOWNESS_FACTOR * state.durability.latency_ticks


def is_disk_stalled(state: State) -> bool:
    """Whether the disk has stalled, so that this node could not persist a vote."""
    return state.durability.stalled_ticks(state.now) > disk_timeout_ticks(state)


def may_campaign(state: State) -> bool:
    """Whether this node may campaign: it is healthy and a voter in the committed or a pending configuration.

    A node being removed may still be needed until the change commits (dissertation §4.2.2).
    """
    if state.diverged_from is not None or state.log.last_index < state.epoch:
        return False
    return state.restoring is None and not is_disk_stalled(state) and is_voter(state)


def is_voter(state: State) -> bool:
    """Whether this node is a voter in the committed or any pending configuration."""
    return any(each.counts((state.id, state.life)) for each in state.history.from_index(state.commit_index))
