"""Log compaction, and snapshot transfer to followers that need compacted entries (§7)."""

from __future__ import annotations

from consensus.raft import commit, follower
from consensus.raft.configuration import History
from consensus.raft.durability import persist_snapshot, send
from consensus.raft.effects import LoadChunk, Restore, StoreChunk
from consensus.raft.large_messages import announce_size
from consensus.raft.messages import Snapshot, SnapshotChunk, SnapshotReply, lineage_of
from consensus.raft.progress import Mode, Progress, SnapshotTransfer
from consensus.raft.state import IncomingSnapshot, State


def describe(state: State) -> Snapshot:
    """Return snapshot metadata for the applied state, with its committed configuration."""
    index = state.applied_index
    term = state.log.term_at(index)
    assert term is not None, "the applied index must be in the log or at its base"
    lineage = state.lineage.up_to(index).recent() if state.instance else None
    return Snapshot(index, term, state.history.at(index), lineage)


def compacted(state: State, snapshot: Snapshot) -> None:
    """Compact the log after a local snapshot becomes durable, retaining some entries for lagging followers."""
    if snapshot.index <= state.snapshot.index:
        return
    assert snapshot.index <= state.applied_index, "a snapshot cannot be ahead of the applied index"
    state.snapshot = snapshot
    first_retained = state.log.first_within(snapshot.index, state.settings.retained_bytes)
    state.log.compact(max(first_retained - 1, snapshot.index - state.settings.retained_entries))
    state.history.forget_before(snapshot.index)


def begin(state: State, node: str, peer: Progress) -> None:
    """Stream this node's newest snapshot to a follower."""
    peer.mode = Mode.SNAPSHOT
    peer.is_probing = False
    peer.window.clear()
    peer.stream = SnapshotTransfer(state.snapshot, state.now)
    _load(state, node, peer.stream)


def retry(state: State, node: str, peer: Progress) -> None:
    """Resend the current chunk if its acknowledgment has timed out and a later heartbeat was answered.

    Until then the chunk may still be in transit, and a copy would only slow the link further.
    """
    stream, timeout = peer.stream, state.settings.election_timeout_ticks
    if stream is not None and state.now - stream.requested_at >= timeout and peer.round > stream.round:
        _load(state, node, stream)


def chunk_loaded(state: State, request: LoadChunk, data: bytes | None, *, done: bool) -> None:
    """Send a loaded chunk. If `data` is None the snapshot was deleted, so restart with the newest one."""
    leadership = state.leadership
    peer = leadership.progress.get(request.to) if leadership else None
    if leadership is None or peer is None or peer.stream is None or peer.stream.snapshot != request.snapshot:
        return
    if data is None:
        begin(state, request.to, peer)
    elif request.offset == peer.stream.offset:
        peer.stream.round = leadership.round
        announce_size(state, leadership, request.to, peer, len(data))
        send(state, request.to, SnapshotChunk(state.term, request.snapshot, request.offset, data, done, state.instance))


def receive_snapshot_reply(state: State, source: str, message: SnapshotReply) -> None:
    """Load the chunk that a follower requests."""
    peer = state.leadership.progress.get(source) if state.leadership else None
    if peer is None:
        return
    peer.contact_at = state.now
    stream = peer.stream
    if stream is not None and stream.snapshot.index == message.index and stream.offset != message.offset:
        stream.offset = message.offset
        _load(state, source, stream)


def receive_chunk(state: State, source: str, message: SnapshotChunk) -> None:
    """Stage a snapshot chunk from the leader, and install the snapshot once it is complete."""
    if message.term < state.term:
        send(state, source, SnapshotReply(state.term, 0, 0))
        return
    follower.follow(state, source)
    snapshot = message.snapshot
    if snapshot.index <= state.commit_index or state.log.term_at(snapshot.index) == snapshot.term:
        # The log already covers the snapshot; keep the entries after it (§7).
        state.matched_index = max(state.matched_index, snapshot.index)
        commit.advance(state, snapshot.index)
        follower.acknowledge(state)
        return
    # `incoming` is cleared when the term ends. A leader whose disk was rolled back can repeat a term and an index with
    # other content, which only the snapshot's lineage shows.
    if state.incoming is None or state.incoming.snapshot != snapshot:
        state.incoming = IncomingSnapshot(snapshot)
    if message.offset == state.incoming.offset:
        state.out.append(StoreChunk(snapshot, message.offset, message.data))
        state.incoming.offset += len(message.data)
        if message.done:
            _adopt(state, snapshot)
            return
    send(state, source, SnapshotReply(state.term, snapshot.index, state.incoming.offset))


def restored(state: State) -> None:
    """Once the received snapshot is durable, restore the state machine and apply later entries."""
    snapshot = state.restoring
    if snapshot is not None and state.durability.durable_index >= snapshot.index:
        state.restoring = None
        state.out.append(Restore(snapshot))
        commit.apply(state)


def _adopt(state: State, snapshot: Snapshot) -> None:
    """Replace the log with the snapshot. Nothing is acknowledged or applied until it is durable."""
    state.log.reset(snapshot.index, snapshot.term)
    state.history = History(snapshot.index, snapshot.configuration)
    state.lineage = lineage_of(snapshot)
    state.snapshot = state.restoring = snapshot
    state.commit_index = state.applied_index = state.matched_index = snapshot.index
    state.incoming = None
    persist_snapshot(state, snapshot)


def _load(state: State, node: str, stream: SnapshotTransfer) -> None:
    stream.requested_at = state.now
    state.out.append(LoadChunk(node, stream.snapshot, stream.offset, state.settings.chunk_bytes))
