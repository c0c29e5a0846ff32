"""The failure detector (SWIM §3.1 and §4.3, Lifeguard §IV).

    every probe interval, for the next member in shuffled order:
      Ping ──────────────> target                         an Ack ends the probe
      no Ack within probe_timeout:
        PingRequest ─────> 3 others ──Ping──> target      in case only our link is down
        Ping over the coordination channel ─> target      in case only UDP is blocked
      no Ack by the end of the interval: suspect it; a large mesh probes again first (see `suspicion`)

A failed probe whose helpers sent no nack suggests a local fault and lengthens this node's timeouts. Members that learn
of a suspicion send it to the suspect in a ping (buddy system), which speeds up refutation or confirmation. A member
that a peer reports dead is probed with that claim. Dead members are periodically pinged with theirs; a live one refutes
it, which heals partitions. A leaving node pings a few members with its Left claim and uses their acks as confirmation.

A failed probe also starts a search for other members that have failed with this one (`sweep`).

A member whose last ack came late is slow rather than dead, so its next probe allows for that round trip.

A node that restarted and reached nobody may run on a copied data directory. It withholds its record, which would
supersede the original's, until a member has had the chance to name the holder of its identity (`is_unverified`).
"""

from __future__ import annotations

import random
from collections.abc import Sequence

import msgspec

from meshnode.cluster.membership.broadcast_queue import ITEM_BYTES
from meshnode.cluster.membership.dead_retries import DeadRetries
from meshnode.cluster.membership.effects import DuplicateIdentity, Effect, Send, SendReliable
from meshnode.cluster.membership.local_health import LocalHealth
from meshnode.cluster.membership.member_table import MemberEntry
from meshnode.cluster.membership.member_view import MemberView
from meshnode.cluster.membership.messages import (
    DATAGRAM_BYTES,
    HEAD_BYTES,
    NO_LOAD,
    SEAL_BYTES,
    Ack,
    Exchange,
    IdentityConflict,
    IdentityHolder,
    Nack,
    Ping,
    PingRequest,
)
from meshnode.cluster.membership.settings import Settings
from meshnode.cluster.membership.suspicion import reprobes_before_suspicion
from meshnode.cluster.membership.sweep import Sweep
from meshnode.cluster.membership.timers import Timer, Timers

ROOM = DATAGRAM_BYTES - SEAL_BYTES - HEAD_BYTES
_RELAYS_MAX = 512  # indirect pings in flight; further requests are ignored
_HINTED_PROBES_MAX = 8  # external failure hints are ignored while this many probes are in flight
_LATE_MAX = 64  # timed-out probes tracked for late acks, and members remembered as slow
_IDENTITY_ROUNDS = 3  # identity checks are repeated, because datagrams get lost


class _Probe(msgspec.Struct):
    target: MemberEntry
    incarnation: int
    began: int
    timers: tuple[Timer, ...]
    alone: bool
    doubts: int  # consecutive failed probes before this one
    claims: tuple[bytes, ...]  # against the target, when the probe began
    for_sweep: bool
    helpers: int = 0
    nacks: int = 0


class _Relay(msgspec.Struct, frozen=True):
    target: str
    address: str
    sequence: int


def _fits(*updates: bytes) -> bool:
    return sum(len(update) + ITEM_BYTES for update in updates) <= ROOM


class Prober:
    """Tracks in-flight probes by sequence number and appends outgoing messages to `out`."""

    def __init__(
        self,
        view: MemberView,
        settings: Settings,
        timers: Timers,
        health: LocalHealth,
        rng: random.Random,
        out: list[Effect],
    ) -> None:
        self._view = view
        self._settings = settings
        self._timers = timers
        self._health = health
        self._rng = rng
        self._out = out
        self._sequence = rng.getrandbits(32)
        self._order: list[MemberEntry] = []
        self._probes: dict[int, _Probe] = {}
        self._probed: dict[str, int] = {}  # node id -> sequence number
        self._timed_out: dict[int, int] = {}  # sequence number -> start tick of a timed-out probe
        self._stretches: dict[str, int] = {}  # node id -> timeout multiplier, if its last ack was late
        self._relays: dict[int, _Relay] = {}
        self._dead_retries = DeadRetries(view.table, rng)
        self._retried: dict[int, MemberEntry] = {}
        self._identified: dict[int, tuple[IdentityHolder, bool]] = {}
        self._verifying: dict[int, tuple[MemberEntry, int]] = {}  # sequence number -> member, rounds left
        self.is_unverified = False
        self._leave_pings: dict[int, str] = {}
        self.leave_acks: set[str] = set()  # members that acknowledged this node's leave
        self._sweep = Sweep(
            view, settings, timers, health, rng, ping=self._ping_without_gossip, probe=self._probe_for_sweep
        )
        view.suspected = self._on_suspected
        view.doubted = self._on_doubted
        view.twin = lambda record: self.identify(
            IdentityHolder(record.name, record.address, record.started),
            [helper.record.address for helper in view.table.sample(rng, settings.indirect_probes)],
            joining=False,
        )

    def probe_next(self) -> int:
        """Probe the next member and return the ticks until the next probe."""
        live = self._view.table.live
        self.is_unverified &= not live  # a member has found this node at its known address
        # A small mesh has few observers per member, so probe up to three times as often.
        pace = max(1, min(3, 12 // max(1, live)))
        due = max(1, self._settings.probe_interval_ticks // pace) * self._health.multiplier
        while live:
            if not self._order:
                self._order = self._view.table.shuffled(self._rng)
            known = self._order.pop()
            if known.position >= 0:
                self.probe(known)
                break
        return due

    def probe(self, target: MemberEntry, *, alone: bool = False, doubts: int = 0, for_sweep: bool = False) -> None:
        """Probe a member unless a probe is already in flight. `alone` disables indirect probes."""
        node_id = target.record.node_id
        if node_id in self._probed:
            return
        sequence = self._ping(target)
        self._probed[node_id] = sequence
        settings = self._settings
        stretch = max(1 if for_sweep else self._health.multiplier, self._stretches.get(node_id, 1))
        timers = (
            self._timers.after(settings.probe_interval_ticks * stretch, self._on_timeout, sequence),
            self._timers.after(settings.probe_timeout_ticks * stretch, self._probe_other_paths, sequence),
        )
        claims = self._view.claims_against(target)
        self._probes[sequence] = _Probe(
            target, target.incarnation, self._timers.now, timers, alone, doubts, claims, for_sweep
        )

    def _probe_for_sweep(self, target: MemberEntry) -> None:
        sequence = self._probed.get(target.record.node_id)
        if sequence is not None and not self._probes[sequence].for_sweep:
            self._end(sequence, self._probes[sequence])  # it may wait long, for helpers that are dead
        self.probe(target, for_sweep=True)

    def _ping_without_gossip(self, target: MemberEntry, *, with_record: bool = False) -> int:
        """Ping a member without queued gossip, whose retransmissions would be wasted on the dead."""
        self._sequence += 1
        me = self._view.me
        updates = list(self._view.claims_against(target))
        if with_record and _fits(*updates, me.alive):
            updates.append(me.alive)
        ping = Ping(self._sequence, target.record.node_id, me.record.node_id, me.load, updates)
        self._out.append(Send(target.record.address, ping, target.record.node_id))
        return self._sequence

    def probe_on_hint(self, target: MemberEntry) -> None:
        """Probe a member after an external failure hint, unless many open probes suggest a local fault."""
        if len(self._probes) < _HINTED_PROBES_MAX:
            self.probe(target)

    def retry_dead(self) -> None:
        """Ping some dead members, in case they or the network have recovered."""
        for target in self._dead_retries.choose():
            self._verify(target, _IDENTITY_ROUNDS if self.is_unverified else 0)

    def _verify(self, target: MemberEntry, rounds: int) -> None:
        """Retry a dead member once it has acknowledged `rounds` pings that carry no record.

        A ping without a load report looks outdated, so every release responds with the holder of the sender's identity.
        """
        if not rounds:
            self.retry(target)
            return
        self._sequence += 1
        self._verifying[self._sequence] = (target, rounds - 1)
        self._timers.after(self._settings.retry_interval_ticks, self._verifying.pop, self._sequence, None)
        ping = Ping(self._sequence, target.record.node_id, self._view.me.record.node_id, NO_LOAD)
        self._out.append(Send(target.record.address, ping, target.record.node_id))

    def retry(self, target: MemberEntry) -> None:
        """Ping a member, which may have forgotten this node or its address, and resynchronize if it responds."""
        sequence = self._ping_without_gossip(target, with_record=True)
        self._retried[sequence] = target
        self._timers.after(self._settings.probe_interval_ticks, self._retried.pop, sequence, None)

    def identify(self, holder: IdentityHolder, helpers: Sequence[str], *, joining: bool) -> None:
        """Check whether another process uses this identity. The joining process stops, or else the newer one.

        helpers: the addresses of members that ping the holder too, in case this node cannot reach it.
        """
        self._ping_holder(holder, helpers, joining)
        for number in range(1, _IDENTITY_ROUNDS):
            delay = max(1, number * self._settings.probe_timeout_ticks // _IDENTITY_ROUNDS)
            self._timers.after(delay, self._ping_holder, holder, helpers, joining)

    def _ping_holder(self, holder: IdentityHolder, helpers: Sequence[str], joining: bool) -> None:
        self._sequence += 1
        node_id = self._view.me.record.node_id
        self._identified[self._sequence] = (holder, joining)
        self._timers.after(self._settings.retry_interval_ticks, self._identified.pop, self._sequence, None)
        self._out.append(Send(holder.address, Ping(self._sequence, node_id, node_id, self._view.me.load)))
        request = PingRequest(self._sequence, node_id, holder.address, node_id)
        self._out.extend(Send(helper, request) for helper in helpers)

    def announce_leave(self, target: MemberEntry) -> None:
        """Notify a member that this node has left. Include our record, in case the member does not know us."""
        me, node_id = self._view.me, target.record.node_id
        claims = (me.alive, me.claim) if _fits(me.alive, me.claim) else (me.claim,)
        self._leave_pings[self._send_ping(target.record.address, node_id, claims)] = node_id

    def on_request(self, request: PingRequest, source: str) -> None:
        """Ping a member on behalf of another node."""
        target = self._view.table.get(request.target)
        # Use only known addresses, so that a request cannot direct traffic to a third party.
        if target is None or target.position < 0:
            # Without a response, the requester would conclude that its own network has failed.
            self._out.append(Send(source, Nack(request.sequence, self._view.me.record.node_id)))
            return
        if len(self._relays) >= _RELAYS_MAX:
            return
        sequence = self._ping(target)
        self._relays[sequence] = _Relay(request.target, source, request.sequence)
        self._timers.after(self._settings.probe_timeout_ticks * 4 // 5, self._nack, sequence)
        self._timers.after(self._settings.probe_interval_ticks, self._relays.pop, sequence, None)

    def on_ack(self, ack: Ack) -> None:
        """Handle the ack of a probe, indirect probe, dead-member retry, leave or identity check."""
        self._sweep.on_ack(ack)
        probe = self._probes.get(ack.sequence)
        if probe is not None and probe.target.record.node_id == ack.source:
            self._end(ack.sequence, probe)
            self._health.record_success()
            if not probe.helpers:  # otherwise the ack may have been relayed
                self._record_rtt(ack.source, self._timers.now - probe.began)
            if self._view.claims_against(probe.target) not in ((), probe.claims) and probe.target.position >= 0:
                self.probe(probe.target, alone=True)  # it responds, so let it refute what has been claimed since
            return
        began = self._timed_out.pop(ack.sequence, None)
        if began is not None:
            self._sweep.on_late_ack()
            self._record_rtt(ack.source, self._timers.now - began)
            again = self._probed.get(ack.source, 0)
            if again in self._probes and self._probes[again].doubts:
                self._end(again, self._probes[again])
            return
        relay = self._relays.get(ack.sequence)
        if relay is not None and relay.target == ack.source:
            del self._relays[ack.sequence]
            self._out.append(Send(relay.address, Ack(relay.sequence, ack.source, ack.started, ack.load)))
            return
        retried = self._retried.get(ack.sequence)
        if retried is not None and retried.record.node_id == ack.source:
            # Resynchronize now instead of waiting for the next random exchange.
            if retried.state == "alive":
                self._retried.clear()  # one exchange is enough, and each opens a connection
                self._out.append(SendReliable(ack.source, self.offer()))
            return
        if (verifying := self._verifying.pop(ack.sequence, None)) is not None:
            self._timers.after(self._settings.probe_timeout_ticks // 2, self._verify, *verifying)
            return
        if self._leave_pings.get(ack.sequence) == ack.source:
            self.leave_acks.add(ack.source)
            return
        holder, joining = self._identified.get(ack.sequence, (None, False))
        me = self._view.me.record
        if holder is None or ack.source != me.node_id or ack.started == me.started:
            return
        del self._identified[ack.sequence]
        if joining or ack.started < me.started:
            self._out.append(DuplicateIdentity(IdentityHolder(holder.name, holder.address, ack.started)))
        else:
            self._out.append(Send(holder.address, IdentityConflict(me.name, me.address, me.started)))

    def on_nack(self, nack: Nack) -> None:
        """Record that a helper is reachable, although the target did not respond to it."""
        probe = self._probes.get(nack.sequence)
        if probe is not None:
            probe.nacks += 1

    def on_unknown_sender(self, sequence: int, source: str) -> None:
        """Suspect the probed member, because a different node responded at its address."""
        probe = self._probes.get(sequence)
        if probe is not None and probe.target.record.address == source:
            self._end(sequence, probe)
            self._view.accuse(probe.target, probe.incarnation)

    def offer(self) -> Exchange:
        """Build the request that opens a state exchange, containing our table digests."""
        view, me = self._view, self._view.me
        return Exchange(me.alive, me.load, view.table.digests(), revocations_digest=view.revocations_digest())

    def _record_rtt(self, node_id: str, ticks: int) -> None:
        self._health.record_rtt(node_id, ticks)
        self._stretches.pop(node_id, None)
        if ticks > self._settings.probe_timeout_ticks:
            self._stretches[node_id] = min(self._settings.health_max, 1 + ticks // self._settings.probe_timeout_ticks)
            if len(self._stretches) > _LATE_MAX:
                del self._stretches[next(iter(self._stretches))]

    def _ping(self, target: MemberEntry) -> int:
        return self._send_ping(target.record.address, target.record.node_id, self._view.claims_against(target))

    def _send_ping(self, address: str, node_id: str, claims: tuple[bytes, ...]) -> int:
        self._sequence += 1
        view = self._view
        updates = view.broadcasts.take(ROOM, view.retransmissions, *claims)
        ping = Ping(self._sequence, node_id, view.me.record.node_id, view.me.load, updates)
        self._out.append(Send(address, ping, node_id))
        return self._sequence

    def _on_doubted(self, known: MemberEntry) -> None:
        if not self._sweep.take_over(known):  # which limits the rate when hundreds of deaths are reported
            self.probe(known)

    def _on_suspected(self, known: MemberEntry) -> None:
        live = self._view.table.live
        if self._rng.random() * live * self._health.multiplier < self._settings.buddies:
            self.probe(known, alone=True)  # the first accuser already tried indirect probes

    def _probe_other_paths(self, sequence: int) -> None:
        probe = self._probes[sequence]
        target, me = probe.target.record, self._view.me
        if not probe.alone:
            helpers = self._sweep.helpers(probe.target)
            probe.helpers = len(helpers)
            request = PingRequest(sequence, target.node_id, target.address, me.record.node_id)
            self._out.extend(Send(helper.record.address, request, helper.record.node_id) for helper in helpers)
        # This may open a connection. In an overloaded mesh it would be too late and only add load.
        slowness = self._health.slowness
        if slowness == 1 or self._rng.random() * slowness < 1:
            claims = list(self._view.claims_against(probe.target))
            ping = Ping(sequence, target.node_id, me.record.node_id, me.load, claims)
            self._out.append(SendReliable(target.node_id, ping))
            # One more datagram is cheaper than a false suspicion.
            self._out.append(Send(target.address, ping, target.node_id))

    def _on_timeout(self, sequence: int) -> None:
        probe = self._probes[sequence]
        self._end(sequence, probe)
        self._timed_out[sequence] = probe.began
        if len(self._timed_out) > _LATE_MAX:
            del self._timed_out[next(iter(self._timed_out))]
        max_reprobes = reprobes_before_suspicion(self._settings, self._view.table.live + 1)
        if probe.for_sweep:
            if probe.nacks:
                self._health.record_success()  # earlier nacks were missing because the helpers were dead
                reprobe_ticks = max_reprobes * self._settings.probe_interval_ticks
                self._view.accuse_with_witness(probe.target, probe.incarnation, reprobe_ticks)
            return
        if self._settings.buddies and not probe.doubts:
            self._sweep.on_failed_probe(probe.target)
        # A missing nack suggests that our own messages are being lost.
        if not probe.alone and not probe.doubts:  # repeated failures of one member count once
            self._health.record_failure(max(0, probe.helpers - probe.nacks) if probe.helpers else 1)
        doubts = probe.doubts
        may_reprobe = doubts < max_reprobes or (not doubts and self._sweep.has_seen_loss)  # even in a small mesh
        if not probe.alone and probe.target.state == "alive" and may_reprobe:
            self.probe(probe.target, doubts=doubts + 1)
            return
        self._view.accuse(
            probe.target, probe.incarnation, min(doubts, max_reprobes) * self._settings.probe_interval_ticks
        )

    def _end(self, sequence: int, probe: _Probe) -> None:
        del self._probes[sequence]
        for timer in probe.timers:
            timer.cancel()
        del self._probed[probe.target.record.node_id]

    def _nack(self, sequence: int) -> None:
        relay = self._relays.get(sequence)
        if relay is not None:
            self._out.append(Send(relay.address, Nack(relay.sequence, self._view.me.record.node_id)))
