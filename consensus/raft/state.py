"""The complete state of a Raft node. The sibling modules implement its transitions:

    durability          pending writes and the messages that wait for them
    roles               role changes and election timeouts
    divergence          checking a leader's history, and epochs
    large_messages      timeouts on slow links
    commit              advancing commit_index and applying entries
    follower            receiving entries
    snapshots           compaction and snapshot transfer
    replication         sending entries
    deferred_followers  delaying entries to followers outside the majority
    reads               ReadIndex and leases
    transfer            leadership transfer
    membership          configuration changes
    leader              proposals and commit tracking
    election            ticks, pre-votes and votes

Each imports only from those above it.
"""

from __future__ import annotations

import random
from collections import deque
from dataclasses import dataclass, field
from typing import Any

import msgspec

from consensus.raft.configuration import Configuration, History, Voter
from consensus.raft.effects import Effect, Role, Send
from consensus.raft.lineage import Lineage, Position
from consensus.raft.log import Log
from consensus.raft.messages import (
    CONFIGURATION,
    Append,
    Entry,
    HardState,
    Snapshot,
    configuration_entry,
    configuration_of,
    extend_lineage,
    lineage_of,
)
from consensus.raft.progress import Progress
from consensus.raft.settings import Settings


class Stored(msgspec.Struct, frozen=True):
    """The persisted state at startup. `entries` begin at `snapshot.index + 1`."""

    hard_state: HardState = HardState()
    snapshot: Snapshot = Snapshot()
    entries: list[Entry] = []


def founding(configuration: Configuration) -> Stored:
    """Return the bootstrap state that every founding member must persist before its first start."""
    return Stored(HardState(term=1), Snapshot(), [configuration_entry(1, configuration)])


@dataclass(slots=True)
class IncomingSnapshot:
    """A snapshot being received, staged up to `offset`."""

    snapshot: Snapshot
    offset: int = 0


@dataclass(slots=True)
class Handover:
    """A leadership transfer to `target`, aborted at `deadline`."""

    target: str
    deadline: int


@dataclass(slots=True)
class ReadRound:
    """Reads to serve at `index` once a majority has acknowledged `round`."""

    round: int
    index: int
    reads: list[Any]
    followers: dict[str, int]


class Write(msgspec.Struct):
    """A pending Persist, which makes the log durable up to `last_index`."""

    number: int
    last_index: int
    requested_at: int
    overtaken_at: int | None = None  # on a leader: when another voter was found to have these entries


@dataclass(slots=True)
class Durability:
    """The progress of disk writes.

    Invariants: durable_number <= number; durable_index <= log.last_index; hard_state_number <= number;
    hard_state_is_durable == (hard_state_number <= durable_number).
    """

    number: int = 0  # of the last Persist handed out
    durable_number: int = 0  # of the last one reported
    durable_index: int = 0
    hard_state_number: int = 0  # of the last Persist that held term and vote
    hard_state_is_durable: bool = True  # whether the present term and vote would survive a crash now
    latency_ticks: int = 0  # the longest recent write; it decays with each write, so an idle node remembers it
    writes: deque[Write] = field(default_factory=deque)
    held: deque[Send] = field(default_factory=deque)

    def truncate_from(self, index: int) -> None:
        """Lower the durable and pending indexes after the log is truncated at `index`."""
        self.durable_index = min(self.durable_index, index - 1)
        for write in self.writes:
            write.last_index = min(write.last_index, index - 1)

    def stalled_ticks(self, now: int) -> int:
        """Return the age of the oldest pending write, in ticks."""
        return now - self.writes[0].requested_at if self.writes else 0


@dataclass(slots=True)
class Leadership:
    """Leader-only state, discarded on stepping down."""

    progress: dict[str, Progress]
    first_index: int  # first entry of this term; commit_index may be stale until it commits (§8)
    heartbeat_at: int = 0
    announced_at: int = -1  # tick of the last immediate commit announcement
    announced_index: int = 0  # last commit index announced without entries
    round: int = 0  # stamped on every Append; a majority's echo proves that this leader led when it began
    rounds_begun: dict[int, int] = field(default_factory=dict)  # round: tick
    waiting_followers: dict[str, int] = field(default_factory=dict)  # one ReadIndex id per follower
    pending_reads: ReadRound | None = None
    handover: Handover | None = None
    prompt: tuple[str, ...] = ()  # voters that, with this node, make a majority
    reserve: frozenset[str] = frozenset()  # see `deferred_followers`
    holding_since: int | None = None  # tick of the oldest deferred entry
    may_lease: bool = True  # stays False after TimeoutNow is sent, which may arrive at any time
    recent: Append | None = None  # last Append built, reused for followers at the same position


@dataclass(slots=True)
class State:
    """The state of one node. Invariants are noted next to their fields."""

    id: str
    settings: Settings
    rng: random.Random
    # Durable before any message that shows it.
    term: int
    vote: str | None
    life: int  # log epoch; together with the id, identifies the voter (see `configuration`)
    # applied_index <= commit_index <= log.last_index; snapshot.index <= commit_index; log.base_index <= snapshot.index
    log: Log
    snapshot: Snapshot
    history: History
    commit_index: int
    applied_index: int  # handed out in `Apply`
    lineage: Lineage  # of the whole log; never without a tenure
    instance: int = 0  # identifies this process in the lineage
    epoch: int = 0  # the newest known; >= lineage.epoch
    checked: tuple[int, int] | None = None  # term and instance of the last leader whose history was accepted
    diverged_from: str | None = None  # the node that showed this one another history
    applied_elsewhere: Position = field(default_factory=Position)  # see `Raft.note_applied`
    durability: Durability = field(default_factory=Durability)
    role: Role = Role.FOLLOWER
    leader: str | None = None
    now: int = 0  # real ticks since startup; used for leases and vote rejection
    last_contact_at: int = 0  # last leader contact; starts at 0 because it may have been just before a restart
    is_leader_link_lost: bool = False  # the link to the leader broke after its last message
    timeout: int = 1  # randomized for each leader and election
    countdown: int = 1  # ticks until campaigning; a stall counts as at most `rest`
    grace_ticks: int = 0  # added to the countdown while a large message from the leader is in transit
    rest: int = 1  # ticks that the driver was last allowed to sleep
    lateness: float = 0.0  # average delay of the driver's ticks
    slow_by: int = 0  # worst recent heartbeat delay in ticks; see `roles.slowness`
    slow_at: int = 0  # when `slow_by` was recorded
    pre_vote_at: int = 0  # when the last pre-vote started
    election_at: int = 0  # when this node last became a candidate
    responders: set[str] = field(default_factory=set)  # those who have responded to this pre-vote
    votes: set[Voter] = field(default_factory=set)  # received in this term (pre-votes: for the next)
    refusals: set[Voter] = field(default_factory=set)
    leadership: Leadership | None = None  # not None exactly if role is LEADER
    # As a follower of this term's leader:
    matched_index: int = 0  # up to here this log agrees with the leader's, durable or not; >= commit_index
    acked_round: int = 0
    incoming: IncomingSnapshot | None = None
    restoring: Snapshot | None = None  # adopted, not durable yet: nothing is applied meanwhile
    forwarded_reads: list[Any] = field(default_factory=list)  # sent to the leader as request `read_number`
    read_number: int = 0
    settled_reads: list[tuple[int, list[Any]]] = field(default_factory=list)  # waiting for their index to be applied
    waiting_reads: list[Any] = field(default_factory=list)  # queued for the next round or ReadIndex request
    out: list[Effect] = field(default_factory=list)

    @property
    def configuration(self) -> Configuration:
        """The configuration in effect: the newest in the log, committed or not (§6)."""
        return self.history.current


def load(node_id: str, settings: Settings, rng: random.Random, stored: Stored, instance: int = 0) -> State:
    """Build a node's state from persisted data. Raises ValueError if the data is inconsistent."""
    snapshot, terms = stored.snapshot, [entry.term for entry in stored.entries]
    if terms != sorted(terms) or (terms and not snapshot.term <= terms[0] <= terms[-1] <= stored.hard_state.term):
        raise ValueError("terms in the stored log decrease or exceed the stored term")
    if snapshot.term > stored.hard_state.term:
        raise ValueError("the stored snapshot has a later term than the stored term")
    history = History(snapshot.index, snapshot.configuration)
    for index, entry in enumerate(stored.entries, snapshot.index + 1):
        if entry.kind == CONFIGURATION:
            history.add(index, configuration_of(entry))
    lineage = extend_lineage(lineage_of(snapshot), snapshot.index + 1, stored.entries)
    state = State(
        id=node_id,
        settings=settings,
        rng=rng,
        term=stored.hard_state.term,
        vote=stored.hard_state.vote,
        life=stored.hard_state.life,
        log=Log(snapshot.index, snapshot.term, stored.entries),
        snapshot=snapshot,
        history=history,
        commit_index=snapshot.index,
        applied_index=snapshot.index,
        lineage=lineage,
        instance=instance,
        epoch=lineage.epoch,
        # A random start keeps read ids distinct across restarts.
        read_number=rng.getrandbits(48),
    )
    state.durability.durable_index = state.log.last_index
    return state
