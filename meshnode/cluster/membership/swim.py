"""Decentralized membership: SWIM with the Lifeguard extensions.

Every node holds a table of all members and gossips its changes. The core performs no I/O: `tick()` advances time and
`step(message, source)` delivers a datagram. Both return effects for the service or simulator to perform in order. An
idle core needs a tick once or twice a second. All randomness comes from the injected RNG.

Guarantees. A failure is detected within a few probe intervals and known to all O(log N) gossip rounds later. Per-node
message rates are independent of N. Slow nodes are rarely declared dead, and members that stay connected never declare
each other dead because a third was cut off. Members that received the same claims agree once their suspicions expire.

Member states, where i is the incarnation, which only the member raises:

                     Suspect(i)                 Dead(i)
        alive(i) ──────────────> suspect(i) ──────────────> dead(i)        Left(i): left, from any state
           ^                         │                         │
           └──────── Alive(j), j > i: refutation ──────────────┘           (`member_table.supersedes`)

Example: E is killed and A probes it first. A tick is 100 ms.

        tick   A                                      B, C, D
          0    Ping -> E
          5    no Ack: PingRequest -> B, C, D         Ping -> E
          9                                           Nack -> A
         10    gossips Suspect(E, by A)
         12                                           Ping -> E with the suspicion (buddy system)
         22                                           Suspect(E, by B), …: A's timeout drops to its minimum
         30    gossips Dead(E), also to E             32: all know

Rules. Suspicion needs no majority, but confirmations shorten its timeout (`suspicion`). A member is dead only when the
local suspicion expires: a peer's Dead claim merely hastens that (`member_view`). A node refutes a false claim about
itself with a higher incarnation and responds to a stale one with its current record. Dead members are retained for a
day and pinged periodically, so partitions heal without a seed (`dead_retries`). If two processes share an identity,
the newer one stops.

Traffic. Probes and gossip are datagrams of at most 1232 bytes, filled with pending updates (`broadcast_queue`). Every
30 seconds, or sooner while changes keep arriving, a node compares table digests with a random member over the
coordination channel and exchanges the differing buckets, which repairs any loss. This exchange also completes a join
and merges revocation lists.

Membership provides no ordering, agreement or isolation: views may differ for seconds. Use `consensus` for decisions
that must agree.

Sources: Das, Gupta, Motivala: SWIM (DSN 2002). Dadgar, Phillips, Currey: Lifeguard (DSN-W 2018). Parameters are based
on hashicorp/memberlist. A minimal driver:

        swim = Swim(record, LAN, random.Random())
        while True:
            message, source = receive(timeout=LAN.tick_s)      # or None at each tick
            for effect in swim.step(message, source) if message else swim.tick():
                match effect:
                    case Send(address, message): send(address, message)
                    case SendReliable(peer, message): request(peer, message)
                    case Changed(change): print(change.member.name, change.member.state)
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable

import msgspec

from meshnode.cluster.membership.claim_authority import ClaimAuthority, UnsignedAuthority
from meshnode.cluster.membership.effects import Effect, QueryAnswered, Send, SendReliable
from meshnode.cluster.membership.failure_detector import ROOM, Prober
from meshnode.cluster.membership.local_health import LocalHealth
from meshnode.cluster.membership.member_table import MemberEntry
from meshnode.cluster.membership.member_view import MemberView
from meshnode.cluster.membership.messages import (
    DATAGRAM_BYTES,
    NO_LOAD,
    SEAL_BYTES,
    Ack,
    Alive,
    Dead,
    Entry,
    Exchange,
    Gossip,
    IdentityConflict,
    IdentityHolder,
    LoadNow,
    Message,
    Nack,
    Ping,
    PingRequest,
    QueryResponse,
    Record,
    UserEvent,
    WrongTarget,
    decode_update,
    encode,
)
from meshnode.cluster.membership.settings import Settings
from meshnode.cluster.membership.timers import Timers
from meshnode.core.backoff import backoff_delay
from meshnode.mesh import Member

_GOSSIP_ROOM = DATAGRAM_BYTES - SEAL_BYTES - 39  # a Gossip's own fields are short
_PING_BYTES = 90  # size of a ping without updates
_REAP_TICKS = 600
#: One change per this many members is normal churn that gossip will deliver. It does not speed up state exchanges, each
#: of which opens a connection.
_CHURN_DIVISOR = 32
#: From this mesh size, loads change constantly, so they are piggybacked instead of triggering gossip rounds.
_LOAD_GOSSIP_MAX_MEMBERS = 50
UNSENT_MAX = 256  # query responses buffered until their requester is known
_LEAVE_ACKS_MIN = 3  # acks of a leave that suffice for it to spread


class Swim:
    """One member's SWIM state machine. `me` is its own record; every method returns the effects to perform."""

    def __init__(
        self, me: Record, settings: Settings, rng: random.Random, authority: ClaimAuthority | None = None
    ) -> None:
        self.settings = settings
        self._rng = rng
        self._out: list[Effect] = []
        self._timers = Timers()
        self.health = LocalHealth(settings.health_max, settings.probe_interval_ticks)
        self._view = MemberView(me, settings, authority or UnsignedAuthority(), self._timers, self.health, self._out)
        self._prober = Prober(self._view, settings, self._timers, self.health, rng, self._out)
        self._event_number = me.started
        self._unsent: list[tuple[int, str, QueryResponse]] = []  # (deadline, requester, response)
        self._entering = 0  # tick until which a joiner delays probing while it awaits the seed's table
        self.received = 0
        # Add jitter so that nodes started together do not act in lockstep.
        self._soon(self._probe, settings.probe_interval_ticks)
        self._gossips = True  # a gossip round is scheduled
        self._soon(self._gossip, settings.gossip_interval_ticks)
        self._exchange_pause = settings.push_pull_min_ticks
        self._soon(self._exchange, settings.push_pull_min_ticks)
        self._soon(self._retry, settings.retry_interval_ticks)
        self._timers.after(_REAP_TICKS, self._reap)

    @property
    def me(self) -> Record:
        """This node's own record, at its present incarnation."""
        return self._view.me.record

    def member(self, node_id: str) -> Member | None:
        """Return this node's view of a member."""
        known = self._view.table.get(node_id)
        return known.member() if known is not None else None

    def record(self, node_id: str) -> Record | None:
        """Return a member's latest record."""
        known = self._view.table.get(node_id)
        return known.record if known is not None else None

    def is_revoked(self, node_id: str) -> bool:
        """Whether the certificate authority is known to have revoked this node."""
        return bool(self._view.revocation(node_id))

    def members(self) -> list[Member]:
        """Return all known members, including this node, sorted by name."""
        members = [known.member() for known in self._view.table]
        return sorted(members, key=lambda member: (member.name, member.node_id))

    def statistics(self) -> dict[str, int]:
        """Return counters and sizes for status output and metrics."""
        return {
            "members": len(self._view.table),
            "live": self._view.table.live + 1,
            "health": self.health.score,
            "queued": len(self._view.broadcasts),
            "queued_events": len(self._view.broadcasts.user_events),
            "received": self.received,
            "claims_refused": self._view.refused,
            "refuted": self._view.refuted,
        }

    @property
    def leave_complete(self) -> bool:
        """Whether a leaving node may stop.

        True once the broadcast queues are empty, or enough peers have acknowledged the leave and no user event is
        pending.
        """
        waiting, acked = self._view.broadcasts, self._prober.leave_acks
        if not len(waiting):
            return True
        return not len(waiting.user_events) and (len(acked) >= _LEAVE_ACKS_MIN or acked >= self._view.table.live_ids())

    def tick(self, ticks: int = 1) -> list[Effect]:
        """Advance time by `ticks`."""
        self._timers.tick(ticks)
        return self._drain_effects()

    def rest(self) -> int:
        """Return the number of ticks until the next timer is due."""
        return self._timers.ticks_until_due()

    def step(self, message: Message, source: str) -> list[Effect]:
        """Handle a datagram from the address `source`."""
        self.received += 1
        view, prober = self._view, self._prober
        view.addressed = False
        match message:
            case Ping():
                self._learn(message.updates)
                view.apply_load(message.source, message.load)
                self._answer(message, source)
            case Ack():
                self._learn(message.updates)
                view.apply_load(message.source, message.load)
                prober.on_ack(message)
            case Gossip():
                self._learn(message.updates)
                if view.addressed:
                    # Refute a claim about this node without waiting for the next round.
                    self._out.append(Send(source, Gossip(self.me.node_id, [view.me.alive]), message.source))
            case PingRequest():
                self._learn(message.updates)
                prober.on_request(message, source)
            case Nack():
                prober.on_nack(message)
            case WrongTarget():
                self._learn(message.updates)
                prober.on_unknown_sender(message.sequence, source)
            case IdentityConflict():
                if message.address != self.me.address:
                    holder = IdentityHolder(message.name, message.address, message.started)
                    prober.identify(holder, [source], joining=prober.is_unverified)
            case QueryResponse():
                payload = None if message.has_none else message.payload
                self._out.append(QueryAnswered(message.number, message.source, payload))
        return self._drain_effects()

    def reached(self, ping: Ping) -> tuple[Ack, list[Effect]]:
        """Handle a ping received on the coordination channel. The ack refutes any claim in it."""
        self._learn(ping.updates)
        ack = Ack(ping.sequence, self.me.node_id, self.me.started, self._view.me.load, [self._view.me.alive])
        return ack, self._drain_effects()

    def meet(self, alive: bytes) -> list[Effect]:
        """Apply a seed's record (an encoded Alive).

        Probing pauses until the seed sends its table; otherwise every joiner would suspect a busy seed.
        """
        self._entering = self._timers.now + self.settings.push_pull_interval_ticks
        self._view.learn(alive)
        return self._drain_effects()

    def offer(self) -> Exchange:
        """Build the request that opens a state exchange."""
        return self._prober.offer()

    def answer_exchange(self, exchange: Exchange) -> tuple[Exchange, list[Effect]]:
        """Merge a peer's state exchange and return the response. Raises ValueError on malformed digests."""
        view = self._view
        self._merge_sender(exchange)
        for entry in exchange.entries:
            view.merge(entry)
        if not exchange.digests:
            return Exchange(view.me.alive, view.me.load), self._drain_effects()
        differing = view.table.differing(exchange.digests)
        entries = view.revocation_entries(exchange.revocations_digest)
        entries += [view.entry(known) for known in view.table.within(differing)]
        response = Exchange(
            view.me.alive,
            view.me.load,
            entries=entries,
            wanted=bytes(differing),
            revocations_digest=view.revocations_digest(),
        )
        return response, self._drain_effects()

    def finish_exchange(self, peer: str, answer: Exchange) -> list[Effect]:
        """Merge the response to our state exchange, then send the entries that the peer lacks."""
        view = self._view
        self._entering = 0
        known = view.changes
        self._merge_sender(answer)
        theirs = {(entry.alive, entry.claim) for entry in answer.entries}
        for entry in answer.entries:
            view.merge(entry)
        if view.changes - known > view.table.live // _CHURN_DIVISOR:
            # Many changes suggest more to come, as after joins or a partition, so exchange again soon.
            self._exchange_pause = min(self._exchange_pause, self.settings.push_pull_min_ticks)
        ours = view.table.within(answer.wanted)
        lacking = [view.entry(known) for known in ours if (known.alive, known.claim) not in theirs]
        if answer.revocations_digest is not None:
            lacking += view.revocation_entries(answer.revocations_digest)
        if lacking:
            self._out.append(SendReliable(peer, Exchange(view.me.alive, view.me.load, entries=lacking)))
        return self._drain_effects()

    def _merge_sender(self, exchange: Exchange) -> None:
        self._view.merge(Entry(exchange.source, b"", 0, exchange.load))

    def identify(self, holder: IdentityHolder, *helpers: str) -> list[Effect]:
        """Check before joining whether another process uses our identity. If so, `DuplicateIdentity` follows."""
        self._prober.identify(holder, helpers, joining=True)
        return self._drain_effects()

    def probe_on_hint(self, node_id: str) -> list[Effect]:
        """Probe a member immediately after an external failure hint, such as a broken connection."""
        known = self._view.table.get(node_id)
        if known is not None and known.position >= 0:
            self._prober.probe_on_hint(known)
        return self._drain_effects()

    def submit_claim(self, update: bytes) -> list[Effect]:
        """Apply and gossip a claim received out of band."""
        self._view.learn(update)
        return self._drain_effects()

    def announce_to(self, node_id: str) -> list[Effect]:
        """Send our record to a member before connecting, since it may not know us yet."""
        known = self._view.table.get(node_id)
        if known is not None and known is not self._view.me:
            hello = Gossip(self.me.node_id, [self._view.me.alive])
            self._out.append(Send(known.record.address, hello, node_id))
        return self._drain_effects()

    def reconnect(self, node_id: str) -> list[Effect]:
        """Resynchronize with a known member now, whatever its state."""
        known = self._view.table.get(node_id)
        introduction = self.announce_to(node_id)
        if known is not None and known is not self._view.me:
            self._prober.retry(known)
        return [*introduction, *self._drain_effects()]

    def describe(self, **changes: object) -> list[Effect]:
        """Update, re-sign and gossip our record."""
        record = msgspec.structs.replace(self.me, **changes)
        self._view.declare(record, above=self.me.incarnation)
        return self._drain_effects()

    def set_load(self, slots: int, busy: int) -> list[Effect]:
        """Report this node's total and busy task slots."""
        self._view.set_load(slots, busy)
        return self._drain_effects()

    @property
    def load(self) -> LoadNow:
        """This node's current load report."""
        return self._view.me.load

    def apply_load(self, node_id: str, load: LoadNow) -> list[Effect]:
        """Apply a member's load report that arrived out of band, unless it is stale."""
        self._view.apply_load(node_id, load)
        return self._drain_effects()

    def broadcast_event(self, name: str, payload: bytes, *, asks: bool = False) -> tuple[int | None, list[Effect]]:
        """Broadcast a user event or query, also to this node. Return its number, or None if the queue is full."""
        self._event_number += 1
        event = UserEvent(self.me.node_id, self._event_number, name, payload, asks, counts=asks)
        accepted = self._view.broadcast_event(event)
        return (self._event_number if accepted else None), self._drain_effects()

    def answer(self, query: UserEvent, payload: bytes | None) -> list[Effect]:
        """Respond to a query; a `payload` of None means no result.

        The response is buffered if the requester has just joined and is not yet known to be alive.
        """
        me = self.me.node_id
        if query.origin == me:
            self._out.append(QueryAnswered(query.number, me, payload))
        elif payload is not None or query.counts:
            until = self._timers.now + self.settings.push_pull_interval_ticks  # allows for one state exchange
            answer = QueryResponse(query.number, me, payload or b"", has_none=payload is None)
            self._unsent.append((until, query.origin, answer))
        return self._drain_effects()

    def expect(self, alive: bytes) -> list[Effect]:
        """Restore a member known before a restart. It is marked dead and retried until it responds."""
        decoded = decode_update(alive)
        if isinstance(decoded, Alive) and self._view.table.get(decoded.record.node_id) is None:
            self._prober.is_unverified = True
            dead = Dead(decoded.record.node_id, decoded.record.incarnation, self.me.node_id)
            self._view.merge(Entry(alive, encode(self._view.sign(dead)), 0, NO_LOAD))
        return self._drain_effects()

    def alive(self, node_id: str) -> bytes:
        """Return a member's encoded record as received."""
        known = self._view.table.get(node_id)
        return known.alive if known is not None else b""

    def leave(self) -> list[Effect]:
        """Announce that this node is leaving. Keep ticking until `leave_complete`."""
        if not self._view.leaving:
            self._view.leave()
            self._announce_leave()
        return self._drain_effects()

    def _announce_leave(self) -> None:
        for known in self._view.table.sample(self._rng, 2 * self.settings.gossip_fanout):
            if known.record.node_id not in self._prober.leave_acks:
                self._prober.announce_leave(known)
        self._timers.after(self.settings.probe_timeout_ticks, self._announce_leave)

    def _send_answers(self) -> None:
        """Send buffered responses to requesters that are now known. Each is sent twice, as there are no acks."""
        answers, self._unsent = self._unsent, []
        for until, requester, answer in answers:
            known = self._view.table.get(requester)
            if known is not None and known.position >= 0:
                send = Send(known.record.address, answer, requester)
                self._out.append(send)
                self._timers.after(self.settings.gossip_interval_ticks, self._out.append, send)
            elif self._timers.now < until and len(self._unsent) < UNSENT_MAX:
                self._unsent.append((until, requester, answer))

    def _drain_effects(self) -> list[Effect]:
        if self._unsent:
            self._send_answers()
        if not self._gossips and self._has_updates():
            self._gossips = True
            self._soon(self._gossip, self.settings.gossip_interval_ticks)
        effects = self._out.copy()
        self._out.clear()
        return effects

    def _learn(self, updates: list[bytes]) -> None:
        for update in updates:
            self._view.learn(update)

    def _answer(self, ping: Ping, source: str) -> None:
        view = self._view
        me = view.me
        if ping.target != me.record.node_id:
            self._out.append(Send(source, WrongTarget(ping.sequence, me.record.node_id, [me.alive])))
            return
        first = [me.alive] if view.addressed else []
        sender = view.table.get(ping.source)
        if revocation := view.revocation(ping.source):
            first.insert(0, revocation)  # the sender stops when it receives this
        elif sender is not None and sender.claim and sender is not me and self.settings.buddies:
            first.append(sender.claim)
        if sender is not None and sender.record.address == source:
            updates = view.broadcasts.take(ROOM, view.retransmissions, *first)
        else:
            # The source may be spoofed, so limit amplification to three times (RFC 9000 §8.1).
            room = 3 * (_PING_BYTES + sum(map(len, ping.updates)))
            updates = [update for update in first if (room := room - len(update)) >= 0]
            if sender is not None and sender is not me and ping.load[0] < sender.record.started:
                # The sender is older than the known holder of its identity and gets no gossip, so report the conflict
                # directly. Load versions begin at the process start time.
                twin = IdentityConflict(sender.record.name, sender.record.address, sender.record.started)
                if len(encode(twin)) <= room:
                    self._out.append(Send(source, twin))
        ack = Ack(ping.sequence, me.record.node_id, me.record.started, me.load, updates)
        self._out.append(Send(source, ack, ping.source))

    def _probe(self) -> None:
        if self._timers.now < self._entering:
            self._soon(self._probe, self.settings.probe_interval_ticks)
        elif not self._view.leaving:
            self._timers.after(self._prober.probe_next(), self._probe)

    def _has_updates(self) -> bool:
        broadcasts = self._view.broadcasts
        return broadcasts.are_urgent or (len(broadcasts) > 0 and self._view.table.live < _LOAD_GOSSIP_MAX_MEMBERS)

    def _gossip(self) -> None:
        self._gossips = self._has_updates()
        if self._gossips:
            self._timers.after(self.settings.gossip_interval_ticks * self.health.gossip_pause, self._gossip)
            self._gossip_to(self._view.table.sample(self._rng, self.settings.gossip_fanout))

    def _gossip_to(self, members: Iterable[MemberEntry]) -> None:
        view = self._view
        for known in members:
            first = (known.claim,) if known.claim and self.settings.buddies else ()
            updates = view.broadcasts.take(_GOSSIP_ROOM, view.retransmissions, *first)
            if updates:
                gossip = Gossip(self.me.node_id, updates)
                self._out.append(Send(known.record.address, gossip, known.record.node_id))

    def _exchange(self) -> None:
        if not self._view.leaving:
            for known in self._view.table.sample(self._rng, 1):
                self._out.append(SendReliable(known.record.node_id, self.offer()))
        self._exchange_pause = backoff_delay(self._exchange_pause, self.settings.push_pull_interval_ticks)
        jitter = self._rng.randint(0, self._exchange_pause // 4)
        self._timers.after(self._exchange_pause - jitter, self._exchange)

    def _retry(self) -> None:
        self._timers.after(self.settings.retry_interval_ticks, self._retry)
        if not self._view.leaving:
            self._prober.retry_dead()

    def _reap(self) -> None:
        self._timers.after(_REAP_TICKS, self._reap)
        self._view.reap()

    def _soon(self, callback: Callable[[], None], within: int) -> None:
        self._timers.after(self._rng.randint(1, within), callback)
