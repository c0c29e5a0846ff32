"""Raft: a fault-tolerant replicated log.

While a majority of nodes is up and connected, every state machine applies the same commands in the same order. No
partition, crash or delay can make two nodes disagree. A node may restart with its persisted state, or without it if it
detects the loss (log checksums ensure that). If a disk is rolled back unnoticed, committed entries may be lost, but
nodes that have them refuse the new history (see `lineage`). Byzantine faults are out of scope; see `consensus/bft`.

**The core is pure.** It has no clock or I/O. Its inputs are `tick` (time), `step` (messages), `persisted` (completed
writes) and the application's `propose`, `read`, `change_configuration` and `transfer`. Each returns effects (see
`effects`) for a driver to perform in order. The random number generator is injected, so the simulator runs this same
code deterministically.

**Papers.** D. Ongaro, J. Ousterhout, "In Search of an Understandable Consensus Algorithm" (extended version, 2014):
the § numbers here. D. Ongaro, "Consensus: Bridging Theory and Practice" (dissertation, 2014): cited as such.

The log
-------

An entry has an index (its position), a term (which leader made it) and data. Here is a cluster of three in term 3:

    index            1       2       3       4       5       6
    a  leader     1 noop  1 x=1   2 noop  2 y=7   3 noop  3 x=2      commit_index 5
    b             1 noop  1 x=1   2 noop  2 y=7   3 noop             has not got 6 yet
    c             1 noop  1 x=1   1 x=9                              was away: 3 will be replaced

An entry is *committed* once the leader knows that it is durable on a majority (here entry 5, on a and b). Committed
entries are never lost and are applied in order. Uncommitted entries, such as `x=9` on c, may be overwritten; their
clients never got a response.

Log matching (§5.3): entries with the same index and term are identical, because a leader creates one entry per index.
All preceding entries are identical too, because a follower rejects an Append unless it has the previous entry.

Roles
-----

                      silence for a timeout                majority would             majority voted
        FOLLOWER ------------------------> PRE_CANDIDATE ---------------> CANDIDATE ----------------> LEADER
          ^  ^                                |   ^                         |    |                       |
          |  |      a leader, or refused      |   |   split vote: timeout   |    |                       |
          |  +--------------------------------+   +-------------------------+    |                       |
          +----------------------------------------------------------------------+-----------------------+
                      a higher term, a leader of this term; a leader also when it hears no majority
                      for four election timeouts (check-quorum), or its disk falls behind another voter's

Time is divided into terms, each with at most one leader. A node that sees a higher term becomes a follower.

**Elections (§5.2).** A node grants one durable vote per term. A candidate runs a pre-vote before incrementing its term,
so a partitioned node can rejoin without disruption. A node rejects votes and pre-votes for one election timeout after
leader contact, which makes leader leases possible. If its link to the leader breaks (`lost`), it campaigns as soon as
the lease must have expired.

**Slow is not dead.** The election timer stops while a node's own vote is being written, and a candidate that nobody has
refused keeps its term however long the votes take. Timeouts grow with the measured delay of heartbeats and votes (see
`roles`) and while a large message is in transit (see `large_messages`). Leases and stickiness never change.

**Vote rule (§5.4.1).** A voter refuses a candidate whose log is less up to date than its own: the later last term
wins, then the longer log. A committed entry is on a majority and a winner needs a majority, so some voter has the
entry, and the winner does, too (leader completeness).

**Commit rule (§5.4.2).** A leader counts replicas only for entries of its own term; those before are committed along
with them. An older entry may be on a majority, and yet a node without it could be elected (figure 8). So a leader
begins with an empty entry of its own, and until that is committed it answers no read and changes no membership (§8).

**Replication (§5.3).** `propose` appends, writes and sends in one step, so all disks work in parallel. Appends to an
up-to-date follower are pipelined within a window; the excess is sent later as a larger batch. A lost Append is detected
when the next one is rejected, and the leader then backtracks a term at a time. Learners and voters outside the majority
may get entries slightly later (see `deferred_followers`).

State that must be durable before sending
-----------------------------------------

    any message                    the term and vote that the sender has
    VoteReply(granted), Vote       therefore the vote in it
    AppendReply(match_index)       the log up to match_index
    counting the leader itself     the log up to the entry counted
    Append                         nothing more: the leader's own fsync runs meanwhile
    a snapshot's AppendReply       the snapshot; until then nothing after it is applied

The core enforces this: it emits a `Send` only after `persisted` has reported the write it depends on. `Send.after`
names that write, so drivers and the simulator can assert it. See `durability`.

Retries
-------

    propose raised a `Refused`          not accepted: retry, at the leader that NotLeader names
    another term was applied there      it is lost: retry
    no answer, leadership changed       unknown: retry in a client session, which applies once (see `client_sessions`)
    a read failed or got no answer      retry: a read changes nothing

Reads (see `reads`) are linearizable by ReadIndex, on any member; by lease, on the leader, as far as clocks are
trusted; or stale, straight from any machine without asking the core.

Invariants (figure 3, checked by the simulator after every step)
----------------------------------------------------------------

    at most one leader per term; a leader only appends to its log
    applied_index <= commit_index <= last_index, and the first two never decrease
    matched_index >= commit_index: committed entries are never truncated
    all nodes apply the same entry at each index
    no message depends on state that its sender could lose in a crash

Where this differs from the paper
---------------------------------

    pre-vote, check-quorum and leader stickiness are always on
    membership changes use joint consensus (§6) between any two voter sets and complete automatically;
      a configuration takes effect when appended; learners receive entries but do not vote
    only a majority gets entries immediately, the rest up to `reserve_ticks` later (0 disables this)
    a removed leader hands over with TimeoutNow when its removal is committed
    a node that lost its disk rejoins automatically as a new voter (see `configuration`), because it cannot
      honor its earlier votes and acknowledgments
    snapshots are sent one chunk at a time, at the offset that the follower requests
    not implemented: witnesses, follower priorities, multiple Raft groups

Driving it
----------

    core = Raft(node_id, settings, rng, stored)         # `stored` as the disk has it; the founder's: `founding(...)`
    while True:
        event = next_event()                            # every tick_s seconds a Tick, whatever else happens
        match event:
            case Tick(elapsed): effects = core.tick(elapsed)
            case Received(source, message): effects = core.step(source, message)
            case Written(number): effects = core.persisted(number)
            case Proposed(commands): effects = core.propose(commands)   # batch all queued commands
        for effect in effects:
            perform(effect)                             # in order; Persist begins a write and does not wait for it
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from consensus.raft import (
    deferred_followers,
    divergence,
    election,
    follower,
    leader,
    membership,
    messages,
    reads,
    replication,
    snapshots,
    statistics,
    transfer,
)
from consensus.raft.configuration import Configuration
from consensus.raft.durability import complete_writes
from consensus.raft.effects import Effect, LoadChunk, Role, RoleChanged
from consensus.raft.lineage import Position
from consensus.raft.messages import Message, PreVote, PreVoteReply, Snapshot, Vote
from consensus.raft.roles import become_follower, is_sticky, reset_countdown
from consensus.raft.settings import Settings
from consensus.raft.state import State, Stored, load
from consensus.raft.statistics import Statistics

_HANDLERS: dict[type, Callable[[State, str, Any], None]] = {
    messages.PreVote: election.receive_pre_vote,
    messages.PreVoteReply: election.receive_pre_vote_reply,
    messages.Vote: election.receive_vote,
    messages.VoteReply: election.receive_vote_reply,
    messages.Append: follower.receive_append,
    messages.AppendReply: leader.receive_append_reply,
    messages.AppendReject: leader.receive_append_reject,
    messages.SnapshotChunk: snapshots.receive_chunk,
    messages.SnapshotReply: snapshots.receive_snapshot_reply,
    messages.TimeoutNow: election.receive_timeout_now,
    messages.ReadIndex: reads.receive_read_index,
    messages.ReadIndexReply: reads.receive_read_index_reply,
    messages.LogLossNotice: follower.receive_log_loss_notice,
    messages.HistoryConflict: divergence.receive_history_conflict,
}
_ANSWERED_WHEN_STALE = (messages.PreVote, messages.Vote, messages.Append, messages.SnapshotChunk)


class Raft:
    """One node of a cluster. Every method that changes it returns the effects to perform, in order.

    instance: a random number that differs at each start. With 0, followers cannot check this node's history.
    """

    def __init__(self, node_id: str, settings: Settings, rng: random.Random, stored: Stored, instance: int = 0) -> None:
        self.state = load(node_id, settings, rng, stored, instance)
        if self.state.configuration.deciders != {node_id}:  # a single voter campaigns immediately
            reset_countdown(self.state)
        self._reported = (Role.FOLLOWER, self.state.term, self.state.leader)

    @property
    def role(self) -> Role:
        """This node's role in its current term."""
        return self.state.role

    @property
    def term(self) -> int:
        """The newest term this node knows."""
        return self.state.term

    @property
    def leader(self) -> str | None:
        """The id of the current leader, or None if unknown."""
        return self.state.leader

    @property
    def commit_index(self) -> int:
        """The newest entry this node knows to be committed."""
        return self.state.commit_index

    @property
    def configuration(self) -> Configuration:
        """The newest configuration in the log."""
        return self.state.configuration

    def statistics(self) -> Statistics:
        """Return this node's status and, on the leader, each follower's progress."""
        return statistics.describe(self.state)

    def tick(self, elapsed: int = 1) -> list[Effect]:
        """Advance time by the ticks that really elapsed since the last call; more than 1 after a pause."""
        election.tick(self.state, elapsed)
        return self._effects()

    def rest(self) -> int:
        """Return how many ticks (at least 1) the driver may sleep, counted from the last tick.

        A sleeping driver must report the elapsed ticks before any other call, resume regular ticks after `RoleChanged`,
        and call `spread` soon after `is_holding` becomes true. A driver that never skips ticks does not need this.
        """
        return election.rest(self.state)

    def step(self, source: str, message: Message) -> list[Effect]:
        """Handle a message from `source`. Raises ProtocolViolation if no correct peer could have sent it."""
        state = self.state
        if not divergence.admits(state, source, message):
            return self._effects()
        if message.term > state.term and not _is_about_next_term(message):
            if type(message) is Vote and not message.transfer and is_sticky(state):
                return []
            become_follower(state, message.term, None)
        elif message.term < state.term and not isinstance(message, _ANSWERED_WHEN_STALE):
            return []
        _HANDLERS[type(message)](state, source, message)
        return self._effects()

    def note_applied(self, position: Position) -> None:
        """Report that the machine holds committed entries up to a position, from a source other than `Apply`."""
        self.state.applied_elsewhere = position

    def learn_epoch(self, epoch: int) -> list[Effect]:
        """Report that the cluster was restored in a new epoch, which may not include this node."""
        divergence.learn_epoch(self.state, epoch)
        return self._effects()

    def lost(self, node: str) -> list[Effect]:
        """Report a broken link to a node. Optional: it only speeds up failover after a crash.

        A sleeping driver must resume regular ticks afterwards.
        """
        election.lost(self.state, node)
        return self._effects()

    def persisted(self, number: int) -> list[Effect]:
        """Report that all Persists up to `number` are durable."""
        state = self.state
        durable_index = state.durability.durable_index
        complete_writes(state, number)
        if state.leadership is None:
            if state.restoring is not None:
                snapshots.restored(state)
            if state.role is Role.CANDIDATE:
                election.own_vote_durable(state)
        if state.leadership is not None:
            if state.durability.durable_index > state.commit_index:
                leader.maybe_commit(state)
        elif state.durability.durable_index > durable_index:
            follower.acknowledge(state)
        return self._effects()

    def propose(self, commands: Sequence[bytes]) -> list[Effect]:
        """Append commands. `Accepted` gives their indexes and `Apply` follows on commit. Raises Refused."""
        leader.propose(self.state, commands)
        return self._effects()

    def announce(self, index: int, to: str | None = None) -> list[Effect]:
        """Announce to all followers, or to one, that `index` is committed, unless an Append already did.

        The next tick would also do this. Call it shortly after an `Apply` to reduce follower lag, or before responding
        to a follower so that it can read its own write.
        """
        if self.state.leadership is not None:
            replication.announce(self.state, index, to)
        return self._effects()

    @property
    def is_holding(self) -> bool:
        """Whether deferred entries are waiting for `spread`."""
        leadership = self.state.leadership
        return leadership is not None and leadership.holding_since is not None

    def spread(self) -> list[Effect]:
        """Send pending entries to the deferred followers (`Settings.reserve_ticks`)."""
        if self.state.leadership is not None:
            deferred_followers.spread(self.state)
        return self._effects()

    def read(self, ids: list[Any]) -> list[Effect]:
        """Start linearizable reads, which complete with `ReadReady` or `ReadFailed`. Raises NotLeader."""
        reads.read(self.state, ids)
        return self._effects()

    def holds_lease(self) -> bool:
        """Whether the leader lease allows serving a read immediately.

        This is safe only if the driver has just reported all elapsed ticks, using a clock that runs during suspend, and
        no voter's clock is faster than ours by more than the ratio of `vacancy_ticks - 1` to `lease_ticks`.
        """
        return reads.holds_lease(self.state)

    def change_configuration(self, voters: Iterable[str], learners: Iterable[str] = ()) -> list[Effect]:
        """Change the voters and learners, using joint consensus if the voters differ. Raises Refused."""
        membership.change(self.state, voters, learners)
        return self._effects()

    def transfer(self, target: str) -> list[Effect]:
        """Transfer leadership to a voter, aborting after an election timeout. Raises Refused."""
        transfer.begin(self.state, target)
        return self._effects()

    def snapshot(self) -> Snapshot:
        """Return the metadata for a snapshot taken after all `Apply` effects so far."""
        return snapshots.describe(self.state)

    def compacted(self, snapshot: Snapshot) -> list[Effect]:
        """Compact the log once a snapshot described by `snapshot()` is durable."""
        snapshots.compacted(self.state, snapshot)
        return self._effects()

    def chunk_loaded(self, request: LoadChunk, data: bytes | None, *, done: bool) -> list[Effect]:
        """Complete a LoadChunk. `done` marks the last chunk; `data` is None if the snapshot no longer exists."""
        snapshots.chunk_loaded(self.state, request, data, done=done)
        return self._effects()

    def _effects(self) -> list[Effect]:
        state = self.state
        effects, state.out = state.out, []
        now = (state.role, state.term, state.leader)
        if now != self._reported:
            self._reported = now
            effects.append(RoleChanged(*now))
        return effects


def _is_about_next_term(message: Message) -> bool:
    return type(message) is PreVote or (type(message) is PreVoteReply and message.granted)
