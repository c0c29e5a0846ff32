"""A node's view of the membership: applies claims, refutes those about itself and queues them for gossip.

It takes encoded updates, changes the member table and appends effects to `out`. `failure_detector` calls `accuse` when
a member stops responding.

A peer's Dead claim about a live member is only a report, because its author may have been the one that was cut off. It
is neither applied nor passed on until the member has been suspected here, also by someone else, and has had time to
refute. Until then it shortens that suspicion, or starts a probe if there is none.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable

import msgspec

from meshnode.cluster.membership.broadcast_queue import Broadcasts
from meshnode.cluster.membership.claim_authority import ClaimAuthority
from meshnode.cluster.membership.effects import Changed, Effect, Expelled, MemberRemoved, Send, UserEventReceived
from meshnode.cluster.membership.local_health import LocalHealth
from meshnode.cluster.membership.member_table import MemberEntry, MemberTable, supersedes
from meshnode.cluster.membership.messages import (
    NO_LOAD,
    RECORD_BYTES,
    REVOKED,
    Alive,
    Claim,
    Dead,
    Entry,
    Gossip,
    Left,
    Load,
    LoadNow,
    Record,
    Revoked,
    StateClaim,
    Suspect,
    UserEvent,
    decode_update,
    encode,
)
from meshnode.cluster.membership.settings import Settings
from meshnode.cluster.membership.suspicion import Suspicion
from meshnode.cluster.membership.timers import Timers
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.mesh import MemberChange, MemberState

_STATE: dict[type, MemberState] = {Suspect: "suspect", Dead: "dead", Left: "left", Revoked: "left"}
_MEMBERS_MAX = 20_000  # bounds memory if a peer fabricates members
_SEEN_EVENTS_MAX = 4096  # user events remembered for deduplication
_QUEUED_EVENTS_MAX = 1024  # queued user events; further ones are rejected


class MemberView:
    """The member table and the active suspicions.

    `suspected` is called when a peer first reports a suspicion, `doubted` when it reports the death of an unsuspected
    member, and `twin` when a record arrives from another process with this identity. `addressed` is set when any claim
    about this node arrives.
    """

    def __init__(
        self,
        me: Record,
        settings: Settings,
        authority: ClaimAuthority,
        timers: Timers,
        health: LocalHealth,
        out: list[Effect],
    ) -> None:
        self._settings = settings
        self._authority = authority
        self._timers = timers
        self._health = health
        self._out = out
        self._suspicions: dict[str, Suspicion] = {}
        self._death_reports: dict[str, tuple[bytes, Dead]] = {}  # unverified, and newer than the member's state
        self._seen: set[bytes] = set()
        self._seen_events: dict[tuple[str, int], None] = {}
        self._load_due = 0
        self._load_waits = False
        self.broadcasts = Broadcasts()
        self.suspected: Callable[[MemberEntry], None] = lambda _: None
        self.doubted: Callable[[MemberEntry], None] = lambda _: None
        self.twin: Callable[[Record], None] = lambda _: None
        self.addressed = False
        self.leaving = False
        self.changes = 0  # count of member changes
        self.refuted = 0  # count of refuted Suspect and Dead claims
        self.refused = 0  # claims dropped: malformed, too large, or not genuine
        claim = authority.sign(Alive(me))
        self.me = MemberEntry(claim.record, encode(claim), "alive", claim.record.incarnation, b"", 0)
        self.me.load = (me.started, 0, 0)
        self.table = MemberTable(self.me)

    @property
    def retransmissions(self) -> int:
        """The number of times each update is sent.

        A node misses an update with probability exp(-copies * (1 - loss)). With 9 nodes and 25% loss, memberlist's
        multiplier * digits leaves 1 update in 5 incomplete until a state exchange; digits + 2 leaves 1 in 1000.
        """
        return self._settings.retransmit_multiplier * (2 + len(str(self.table.live + 1)))

    def learn(self, update: bytes, *, sent: int = 0) -> None:
        """Apply an encoded claim, load report or event, ignoring duplicate and superseded ones.

        A new record is queued for gossip with a transmission count of `sent`.
        """
        if update in self._seen:
            self.broadcasts.membership.count_duplicate(update, self.retransmissions)
            return
        try:
            decoded = decode_update(update)
        except UNDECODABLE:
            self.refused += 1
            return
        match decoded:
            case Alive():
                self._on_alive(update, decoded, sent)
            case Load():
                known = self.table.get(decoded.node_id)
                if known is self.me:
                    self._supersede_load(decoded.version)
                elif known is not None:
                    self._remember(update)
                    if decoded.version >= known.load[0]:
                        self.broadcasts.load.put(decoded.node_id, update)
                        self.apply_load(decoded.node_id, (decoded.version, decoded.slots, decoded.busy))
            case UserEvent():
                self._on_user_event(update, decoded)
            case _:
                self._on_state_claim(update, decoded)

    def apply_load(self, node_id: str, load: LoadNow) -> None:
        """Apply a member's load report unless it is stale."""
        known = self.table.get(node_id)
        if known is None or load[0] <= known.load[0]:
            return
        if known is self.me:
            self._supersede_load(load[0])
            return
        differs = known.load[1:] != load[1:]
        known.load = load
        if differs:
            self._emit_change(known, known.state)

    def accuse(self, known: MemberEntry, incarnation: int, reprobe_ticks: int = 0) -> None:
        """Suspect a member at this incarnation. `reprobe_ticks` is the ticks already spent probing it again."""
        if known.state not in ("alive", "suspect"):
            return
        if incarnation == known.incarnation and (report := self._death_reports.get(known.record.node_id)):
            incarnation = report[1].incarnation  # the report may have overtaken a record
        claim = self._authority.sign(Suspect(known.record.node_id, incarnation, self.me.record.node_id))
        self._on_state_claim(encode(claim), claim, reprobe_ticks)

    def accuse_with_witness(self, known: MemberEntry, incarnation: int, reprobe_ticks: int) -> None:
        """Suspect a member that a witness cannot reach either (see `sweep`), with the shortest timeout.

        A new suspicion is not passed on. If the cause is a partition, it would reach the other side when that heals.
        """
        node_id = known.record.node_id
        is_new = known.state == "alive"
        if is_new:
            self.accuse(known, incarnation, reprobe_ticks)
        suspicion = self._suspicions.get(node_id)
        if suspicion is None or not (is_new or suspicion.incarnation == incarnation):
            return
        if is_new:
            suspicion.is_local = True
            self.broadcasts.membership.drop(node_id)
        suspicion.confirm_by_witness()
        self._schedule(known, suspicion)

    def is_confirmed_suspect(self, known: MemberEntry) -> bool:
        """Whether a member is suspected, with all the confirmations that could hasten its death."""
        suspicion = self._suspicions.get(known.record.node_id)
        return suspicion is not None and suspicion.is_confirmed

    def claims_against(self, known: MemberEntry) -> tuple[bytes, ...]:
        """Return what a member has to refute, if anything."""
        if (report := self._death_reports.get(known.record.node_id)) is not None:
            return (report[0],)
        return (known.claim,) if known.claim and (self._settings.buddies or known.state == "dead") else ()

    def sign[C: Claim](self, claim: C) -> C:
        """Sign a claim made by this node."""
        return self._authority.sign(claim)

    def declare(self, record: Record, *, above: int) -> None:
        """Announce `record` as this node's record, at an incarnation greater than `above`."""
        claim = self._authority.sign(Alive(msgspec.structs.replace(record, incarnation=above + 1)))
        self.me.record, self.me.alive = claim.record, encode(claim)
        self._set_state(self.me, "alive", claim.record.incarnation, b"")

    def leave(self) -> None:
        """Announce that this node is leaving, and stop refuting claims."""
        self.leaving = True
        claim = self._authority.sign(Left(self.me.record.node_id, self.me.incarnation))
        self._set_state(self.me, "left", claim.incarnation, encode(claim))

    def set_load(self, slots: int, busy: int) -> None:
        """Update this node's load. Probes carry it immediately; gossip is rate limited."""
        version, *before = self.me.load
        if before == [slots, busy]:
            return
        self.me.load = (version + 1, slots, busy)
        self._emit_change(self.me, self.me.state)
        self._send_load_soon()

    def _supersede_load(self, version: int) -> None:
        """Outrank a report from an earlier process, whose versions are higher if the clock has been set back."""
        if self.me.load[0] < version < REVOKED:  # a fabricated version must not overflow ours
            self.me.load = (version + 1, *self.me.load[1:])
            self._send_load_soon()

    def _send_load_soon(self) -> None:
        if self._load_waits:
            return
        self._load_waits = True
        self._timers.after(max(1, self._load_due - self._timers.now), self._send_load)

    def broadcast_event(self, event: UserEvent) -> bool:
        """Broadcast a local user event. Return False if the queue is full."""
        if len(self.broadcasts.user_events) >= _QUEUED_EVENTS_MAX:
            return False
        self._on_user_event(encode(event), event)
        if event.asks and not self.leaving:
            # Resend our record: we may have just joined, and responses wait until we are known.
            self.broadcasts.membership.put(self.me.record.node_id, self.me.alive)
        return True

    def entry(self, known: MemberEntry) -> Entry:
        """Convert a member to a state exchange entry."""
        suspicion = self._suspicions.get(known.record.node_id)
        if suspicion is not None and suspicion.is_local:
            return Entry(known.alive, b"", 0, known.load)
        age_s = int((self._timers.now - known.since) * self._settings.tick_s) if known.claim else 0
        return Entry(known.alive, known.claim, age_s, known.load)

    def revocation(self, node_id: str) -> bytes:
        """The encoded revocation of a node; empty if it is not revoked."""
        claim = self._authority.revoked.get(node_id)
        return encode(claim) if claim is not None else b""

    def revocations_digest(self) -> bytes:
        """A digest of the revoked node ids; empty if there are none."""
        revoked = self._authority.revoked
        return hashlib.blake2b(" ".join(sorted(revoked)).encode(), digest_size=16).digest() if revoked else b""

    def revocation_entries(self, peer_digest: bytes | None) -> list[Entry]:
        """Return the revocation list as state exchange entries, unless the peer's digest matches ours.

        A revoked node may never have had a record here, so each entry carries a minimal, outdated one of this node.
        `merge` ignores that and applies the claim.
        """
        if peer_digest == self.revocations_digest():
            return []
        placeholder = encode(Alive(Record(self.me.record.node_id, "-", incarnation=0, address="-:0", started=0)))
        return [Entry(placeholder, encode(claim), 0, NO_LOAD) for claim in self._authority.revoked.values()]

    def merge(self, entry: Entry) -> None:
        """Merge one entry of a state exchange."""
        # Peers exchange state too, so gossip these entries only briefly. A joiner receives the whole table.
        sent = max(0, self.retransmissions - 2)
        try:
            alive = decode_update(entry.alive)
            claim = decode_update(entry.claim) if entry.claim else None
        except UNDECODABLE:
            self.refused += 1
            return
        if not isinstance(alive, Alive) or not isinstance(claim, StateClaim | None):
            self.refused += 1
            return
        if claim is None:
            self.learn(entry.alive, sent=sent)
            self._merge_load(alive.record, entry.load)
            return
        known = self.table.get(claim.node_id)
        if known is None and alive.record.node_id == claim.node_id:
            self._add_with_claim(entry, alive, claim)
            return
        self.learn(entry.alive, sent=sent)
        self._merge_load(alive.record, entry.load)
        self.learn(entry.claim)

    def _merge_load(self, record: Record, load: LoadNow) -> None:
        known = self.table.get(record.node_id)
        if known is not None and (known is self.me or known.record.started == record.started):
            self.apply_load(record.node_id, load)

    def reap(self) -> None:
        """Remove dead and departed members whose retention period has expired."""
        for known in [known for known in self.table if self._is_stale(known.record, known.state, known.since)]:
            if known.incarnation == REVOKED:
                continue  # later joiners must learn of the revocation
            self.table.remove(known)
            self._seen.clear()  # updates about a removed member are no longer duplicates
            self._out.append(MemberRemoved(known.record.node_id))

    def _admits(self, known: MemberEntry | None, alive: bytes) -> bool:
        return len(alive) <= RECORD_BYTES and (known is not None or len(self.table) < _MEMBERS_MAX)

    def _is_stale(self, record: Record, state: MemberState, since: int) -> bool:
        retention = self._settings.retention_ticks(state, record.role)
        return retention is not None and self._timers.now - since > retention

    def _add_with_claim(self, entry: Entry, alive: Alive, claim: StateClaim) -> None:
        # An unknown member arrives with a claim against it: add it without first reporting it as alive.
        state = _STATE[type(claim)]
        since = self._timers.now - round(entry.age_s / self._settings.tick_s)
        revoked = isinstance(claim, Revoked)
        if self._is_stale(alive.record, state, since) and not revoked:
            return
        genuine = self._authority.is_authentic
        # A revoked member's record grants nothing, so it is listed as left without verification.
        if not (self._admits(None, entry.alive) and genuine(claim) and (revoked or genuine(alive))):
            self.refused += 1
            return
        record = alive.record
        known = MemberEntry(record, entry.alive, state, max(claim.incarnation, record.incarnation), entry.claim, since)
        if not supersedes(claim.incarnation, state, record.incarnation, "alive"):
            known.state, known.claim, known.since = "alive", b"", self._timers.now
        self.table.add(known)
        if known.state == "suspect":
            self._suspect(known, claim)
        self._emit_change(known, None)

    def _on_alive(self, update: bytes, claim: Alive, sent: int) -> None:
        record = claim.record
        known = self.table.get(record.node_id)
        if known is self.me:
            self._on_own(record)
            return
        if known is not None and record.incarnation <= known.record.incarnation:
            self._remember(update)
            is_tie = record.incarnation == known.incarnation and record.started != known.record.started
            if is_tie and self._authority.is_authentic(claim):
                # Two processes have used one incarnation. The one that still runs refutes this with a higher one.
                self.accuse(known, record.incarnation)
            return
        if not self._admits(known, update) or not self._authority.is_authentic(claim):
            self.refused += 1
            if revocation := self.revocation(record.node_id):
                # Its record still circulates, so some members may have missed the revocation.
                self.broadcasts.membership.put(record.node_id, revocation)
            return
        self._remember(update)
        if known is None:
            known = MemberEntry(record, update, "alive", record.incarnation, b"", self._timers.now)
            self.table.add(known)
            self.broadcasts.membership.put(record.node_id, update, sent=sent)
            self._emit_change(known, None)
            return
        if record.started != known.record.started:
            known.load = NO_LOAD  # the new process has lower load versions if its clock was set back
        known.record, known.alive = record, update
        if supersedes(record.incarnation, "alive", known.incarnation, known.state):
            self._set_state(known, "alive", record.incarnation, b"")
        else:
            # A claim arrived before this record: keep the state, and gossip the record separately.
            self.broadcasts.membership.put((record.node_id, "record"), update)

    def _on_state_claim(self, update: bytes, claim: StateClaim, reprobe_ticks: int = 0) -> None:
        known = self.table.get(claim.node_id)
        if known is self.me:
            self._on_accused(claim)
            return
        if known is None:
            if isinstance(claim, Revoked) and self._authority.is_authentic(claim):
                self._remember(update)
                self.broadcasts.membership.put((claim.node_id, "revoked"), update)
            return
        state = _STATE[type(claim)]
        if not supersedes(claim.incarnation, state, known.incarnation, known.state):
            self._remember(update)
            self._confirm(update, known, claim)
            return
        if not self._authority.is_authentic(claim):
            self.refused += 1
            return
        self._remember(update)
        if isinstance(claim, Dead) and known.position >= 0:
            self._on_death_report(update, known, claim)
            return
        self._set_state(known, state, claim.incarnation, update)
        if state == "suspect":
            self._suspect(known, claim, reprobe_ticks)

    def _on_death_report(self, update: bytes, known: MemberEntry, claim: Dead) -> None:
        held = self._death_reports.get(claim.node_id)
        is_new = held is None or held[1].incarnation < claim.incarnation
        if is_new:
            self._death_reports[claim.node_id] = update, claim
        suspicion = self._suspicions.get(claim.node_id)
        if suspicion is not None and suspicion.incarnation == claim.incarnation:
            suspicion.report_death(claim.accuser)
            self._schedule(known, suspicion)
        elif is_new:
            self.doubted(known)

    def _set_state(self, known: MemberEntry, state: MemberState, incarnation: int, claim: bytes) -> None:
        before = known.state
        suspicion = self._suspicions.pop(known.record.node_id, None)
        if suspicion is not None:
            for accuser in suspicion.accusers:
                self.broadcasts.membership.drop((known.record.node_id, accuser))
        report = self._death_reports.pop(known.record.node_id, None)
        if report is not None and supersedes(report[1].incarnation, "dead", incarnation, state):
            if state in ("alive", "suspect"):
                self._death_reports[known.record.node_id] = report
            else:
                state, incarnation, claim = "dead", report[1].incarnation, report[0]
        self.table.change(known, state, incarnation, claim, self._timers.now)
        self.broadcasts.membership.put(known.record.node_id, claim or known.alive)
        self._emit_change(known, before)

    def _suspect(self, known: MemberEntry, claim: StateClaim, reprobe_ticks: int = 0) -> None:
        assert isinstance(claim, Suspect)
        suspicion = self._suspicions[claim.node_id] = Suspicion(
            self._settings,
            members=self.table.live + 1,
            incarnation=claim.incarnation,
            accuser=claim.accuser,
            started=self._timers.now - reprobe_ticks,
        )
        if (report := self._death_reports.get(claim.node_id)) and report[1].incarnation == claim.incarnation:
            suspicion.report_death(report[1].accuser)
        self._schedule(known, suspicion)
        if claim.accuser != self.me.record.node_id:
            self.suspected(known)

    def _confirm(self, update: bytes, known: MemberEntry, claim: StateClaim) -> None:
        suspicion = self._suspicions.get(known.record.node_id)
        if suspicion is None or not isinstance(claim, Suspect) or claim.incarnation != suspicion.incarnation:
            return
        if not self._authority.is_authentic(claim):
            self.refused += 1
        elif suspicion.confirm(claim.accuser):
            # Each has its own key. Simultaneous confirmations would otherwise replace each other before they are sent.
            self.broadcasts.membership.put((claim.node_id, claim.accuser), update)
            self._schedule(known, suspicion)

    def _schedule(self, known: MemberEntry, suspicion: Suspicion) -> None:
        if (ticks := suspicion.deadline() - self._timers.now) > 0:
            self._timers.after(ticks, self._expire, known, suspicion)
        else:
            self._expire(known, suspicion)

    def _expire(self, known: MemberEntry, suspicion: Suspicion) -> None:
        node_id = known.record.node_id
        if self._suspicions.get(node_id) is not suspicion:
            return
        if (report := self._death_reports.get(node_id)) is not None:
            self._set_state(known, "dead", report[1].incarnation, report[0])
            return
        update = encode(self._authority.sign(Dead(node_id, suspicion.incarnation, self.me.record.node_id)))
        self._remember(update)
        self._set_state(known, "dead", suspicion.incarnation, update)
        # Notify the member directly, so that it can refute if it is alive.
        self._out.append(Send(known.record.address, Gossip(self.me.record.node_id, [update]), node_id))

    def _on_accused(self, claim: StateClaim) -> None:
        self.addressed = True
        if claim.incarnation < self.me.incarnation or self.leaving:
            return
        if not self._authority.is_authentic(claim):
            self.refused += 1
            return
        if isinstance(claim, Revoked):
            self.leaving = True  # a revocation cannot be refuted
            self._out.append(Expelled())
            return
        self._health.record_failure()
        self.refuted += 1
        self.declare(self.me.record, above=claim.incarnation)

    def _on_own(self, other: Record) -> None:
        # A record with our identity may come from a previous run or from a duplicate process.
        self.addressed = True
        if other.started == self.me.record.started or other.incarnation <= self.me.incarnation or self.leaving:
            return
        if not self._authority.is_authentic(Alive(other)):
            self.refused += 1
            return
        self.declare(self.me.record, above=other.incarnation)
        self.twin(other)

    def _on_user_event(self, update: bytes, event: UserEvent) -> None:
        key = (event.origin, event.number)
        if key in self._seen_events:
            return
        self._seen_events[key] = None
        if len(self._seen_events) > _SEEN_EVENTS_MAX:
            del self._seen_events[next(iter(self._seen_events))]
        if len(self.broadcasts.user_events) < _QUEUED_EVENTS_MAX:
            self.broadcasts.user_events.put(key, update)
        self._out.append(UserEventReceived(event))

    def _send_load(self) -> None:
        self._load_waits = False
        # Scale the interval so that load reports take a constant share of traffic at any mesh size.
        every = self._settings.load_interval_ticks * max(1, self.table.live // 25)
        self._load_due = self._timers.now + every
        version, slots, busy = self.me.load
        self.broadcasts.load.put(self.me.record.node_id, encode(Load(self.me.record.node_id, version, slots, busy)))

    def _remember(self, update: bytes) -> None:
        if len(self._seen) > 4096 + 8 * len(self.table):
            self._seen.clear()
        self._seen.add(update)

    def _emit_change(self, known: MemberEntry, before: MemberState | None) -> None:
        self.changes += 1
        self._out.append(Changed(MemberChange(known.member(), before)))
