"""The sender's side of AppendEntries (§5.3), with batching and pipelining."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from consensus.errors import NotLeader
from consensus.raft import snapshots
from consensus.raft.configuration import Voter, middle, voters_in
from consensus.raft.divergence import lineage_for
from consensus.raft.durability import persist_entries, send
from consensus.raft.large_messages import announce_size
from consensus.raft.messages import Append, Entry
from consensus.raft.progress import NEVER, Mode, Progress
from consensus.raft.roles import failure_timeout_ticks
from consensus.raft.state import Leadership, State


def require_leadership(state: State) -> Leadership:
    """Return the leader-only state. Raises NotLeader."""
    if state.leadership is None:
        raise NotLeader(state.leader)
    return state.leadership


def reached(state: State, own: int, value_of: Callable[[Progress], int]) -> int:
    """Return the highest value reached by a majority (of each half, if joint).

    The leader's value is `own` and a follower's is `value_of(progress)`. A voter that lost its log counts as absent.
    """
    now = state.history.current
    value = _reached_by(state, voters_in(now.voters, now.lives), own, value_of)
    if not now.outgoing:
        return value
    return min(value, _reached_by(state, voters_in(now.outgoing, now.outgoing_lives), own, value_of))


def _reached_by(state: State, voters: Iterable[Voter], own: int, value_of: Callable[[Progress], int]) -> int:
    progress, me = (state.leadership or require_leadership(state)).progress, state.id
    values = []
    for node, epoch in voters:
        if node == me:
            values.append(own if epoch == state.life else NEVER)
        else:
            peer = progress.get(node)
            values.append(value_of(peer) if peer is not None and peer.life in (None, epoch) else NEVER)
    return middle(values)


def append(state: State, entries: list[Entry]) -> None:
    """Append, send and persist entries of the current term."""
    first_index = state.log.last_index + 1
    state.log.append(entries)
    leadership = state.leadership
    assert leadership is not None, "only a leader appends"
    for node, peer in leadership.progress.items():
        if node in leadership.reserve:
            if leadership.holding_since is None:
                leadership.holding_since = state.now
        else:
            send_entries(state, node, peer)
    persist_entries(state, first_index, entries)  # after sending, because remote writes take longer


def send_entries(state: State, node: str, peer: Progress) -> None:
    """Send a follower its missing entries, as far as its mode and window allow."""
    log = state.log
    if peer.next_index > log.last_index:
        return
    settings, leadership = state.settings, state.leadership
    assert leadership is not None, "only a leader sends entries"
    while peer.next_index <= log.last_index and peer.mode is not Mode.SNAPSHOT:
        if peer.is_probing or peer.window.is_full:
            return
        first = peer.next_index
        if first - 1 < log.base_index:
            snapshots.begin(state, node, peer)
            return
        last, size = log.last_index, log.bytes_after(first - 1)
        if size > settings.max_append_bytes or last - first >= settings.max_append_entries:
            last = log.fitting(first, settings.max_append_bytes, settings.max_append_entries)
            size -= log.bytes_after(last)
        announce_size(state, leadership, node, peer, size)
        _send_append(state, leadership, node, peer, first, last)
        if peer.mode is Mode.PROBE:
            peer.is_probing = True
            return
        peer.window.add(last, size, state.now)
        peer.next_index = last + 1


def announce(state: State, index: int, to: str | None = None) -> None:
    """Send the commit index to all followers, or to one, if they do not yet know that `index` is committed."""
    leadership = state.leadership
    assert leadership is not None, "only a leader announces commits"
    if to is None:
        leadership.announced_index = index
    for node, peer in leadership.progress.items():
        if to not in (None, node):
            continue
        if peer.commit_sent < index < peer.next_index:
            send_commit_index(state, node, peer)
        elif to is not None and peer.next_index <= index:
            send_entries(state, node, peer)  # the Append carries the commit index


def send_commit_index(state: State, node: str, peer: Progress) -> None:
    """Send the commit index to a follower in an empty Append."""
    if peer.mode is Mode.REPLICATE and peer.next_index > state.log.base_index:
        _send_append(state, require_leadership(state), node, peer, peer.next_index, peer.next_index - 1)


def heartbeat(state: State) -> None:
    """Start a heartbeat round, which asserts leadership and collects each follower's progress.

    It also detects lost Appends, because a follower that missed the last one rejects the heartbeat.
    """
    leadership = require_leadership(state)
    leadership.heartbeat_at = state.now + state.settings.heartbeat_ticks
    leadership.round += 1
    leadership.rounds_begun[leadership.round] = state.now
    oldest = state.now - 2 * failure_timeout_ticks(state)
    while len(leadership.rounds_begun) > 1 and next(iter(leadership.rounds_begun.values())) < oldest:
        del leadership.rounds_begun[next(iter(leadership.rounds_begun))]
    for node, peer in leadership.progress.items():
        if peer.mode is Mode.SNAPSHOT:
            _send_bare_heartbeat(state, leadership, node, peer)
            snapshots.retry(state, node, peer)
        elif state.log.term_at(peer.next_index - 1) is None:
            snapshots.begin(state, node, peer)
            _send_bare_heartbeat(state, leadership, node, peer)
        else:
            _send_append(state, leadership, node, peer, peer.next_index, peer.next_index - 1)


def _send_append(state: State, leadership: Leadership, node: str, peer: Progress, first: int, last: int) -> None:
    recent, count = leadership.recent, last - first + 1
    lineage = lineage_for(state, leadership, peer)
    if (
        recent is None
        or recent.prev_index != first - 1
        or len(recent.entries) != count
        or recent.round != leadership.round
        or recent.commit_index != state.commit_index
        or recent.lineage is not lineage
    ):
        prev_term = state.log.term_at(first - 1)
        assert prev_term is not None, "compacted entries must be sent as a snapshot"
        entries = state.log.slice(first, last) if count else []
        recent = Append(
            state.term, first - 1, prev_term, state.commit_index, leadership.round, entries, state.instance, lineage
        )
        leadership.recent = recent
    peer.commit_sent = state.commit_index
    send(state, node, recent)


def _send_bare_heartbeat(state: State, leadership: Leadership, node: str, peer: Progress) -> None:
    """Send a heartbeat at index 0, which matches every log."""
    lineage = lineage_for(state, leadership, peer)
    send(state, node, Append(state.term, 0, 0, state.commit_index, leadership.round, [], state.instance, lineage))
