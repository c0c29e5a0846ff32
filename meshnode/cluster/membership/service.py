"""Runs the SWIM core on a gossip socket, the event loop and the coordination channel.

The service ticks the core, passes it incoming messages, performs its effects and joins the mesh. All decisions about
members are made by the core. The node injects a bound socket, its record, a request function and callbacks.
"""

from __future__ import annotations

import asyncio
import random
import socket
import uuid
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from meshnode.cluster.membership.channel_peers import ChannelPeers, PeerRequester
from meshnode.cluster.membership.claim_authority import ClaimAuthority
from meshnode.cluster.membership.effects import (
    Changed,
    DuplicateIdentity,
    Effect,
    Expelled,
    MemberRemoved,
    QueryAnswered,
    Send,
    SendReliable,
    UserEventReceived,
)
from meshnode.cluster.membership.join import IdentityInUse, SeedJoiner, answer_join, duplicate, other_mesh, read_answer
from meshnode.cluster.membership.messages import (
    Ack,
    Alive,
    ChannelPing,
    DialBackReport,
    DialBackRequest,
    Exchange,
    IdentityHolder,
    JoinRejection,
    JoinRequest,
    JoinResponse,
    LoadNow,
    Message,
    Ping,
    PushPull,
    Record,
    check_size,
    decode_datagram,
    decode_update,
    encode,
    encode_datagrams,
)
from meshnode.cluster.membership.network import Network
from meshnode.cluster.membership.old_members import OldMembers
from meshnode.cluster.membership.peers_file import PeersFile, StoredPeer
from meshnode.cluster.membership.program_lists import GetPrograms, ProgramLists
from meshnode.cluster.membership.release_info import PREVIOUS_RELEASE, TAG, is_too_old, parse_release_info
from meshnode.cluster.membership.rtt import RoundTrips
from meshnode.cluster.membership.seed_outcomes import SeedFailure
from meshnode.cluster.membership.settings import LAN, Settings
from meshnode.cluster.membership.swim import Swim
from meshnode.cluster.membership.tcp_transport import TcpTransport
from meshnode.cluster.membership.udp_transport import (
    Dropped,
    Envelope,
    GossipTransport,
    PlainEnvelope,
    UdpTransport,
    address_of,
)
from meshnode.cluster.membership.user_events import Events
from meshnode.core.addresses import is_loopback, is_virtual
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.logs import get_logger
from meshnode.core.runtime.driver import Driver
from meshnode.core.runtime.ticks import Ticks
from meshnode.errors import ConfigError, InvalidInput, JoinError, MeshError, TooLarge, Unreachable
from meshnode.mesh import Caller, ChannelName, Member, MemberChange, Request

log = get_logger("meshnode.membership")

_EXCHANGE_S = 10.0
_RESOLVE_S = 2.0
_PEERS_S = 5.0  # how long a returning node tries its seeds and stored peers before continuing alone
_IN_FLIGHT_MAX = 64  # concurrent requests on the coordination channel


class Membership:
    """This node's membership of a mesh.

    bound: a socket from `udp_transport.open_socket` (TCP where UDP is blocked), or a `Network` with relays; closed by
    `close`. record: this node's record. mesh_id: the mesh it previously joined, if any. peers_file: where known peers
    are persisted. Raises TooLarge if the record exceeds the size limits.

    Callbacks: introduce(member) when a peer becomes reachable or changes address; forget(member) when it dies or
    leaves; changed(change) on every change, including this node's first appearance; forgotten(node_id) when a member is
    removed from the table; fail(error) on a fatal error, after which the node should stop.
    """

    def __init__(
        self,
        record: Record,
        bound: socket.socket | Network,
        *,
        request: PeerRequester,
        introduce: Callable[[Member], None],
        forget: Callable[[Member], None],
        changed: Callable[[MemberChange], None] = lambda _: None,
        forgotten: Callable[[str], None] = lambda _: None,
        fail: Callable[[Exception], None] = lambda _: None,
        mesh_id: str | None = None,
        settings: Settings = LAN,
        envelope: Envelope | None = None,
        authority: ClaimAuthority | None = None,
        peers_file: Path | None = None,
        rng: random.Random | None = None,
    ) -> None:
        self._programs = ProgramLists(request, changed)
        signed = record if authority is None else authority.sign(Alive(record)).record
        record = msgspec.structs.replace(record, **self._programs.offer(signed, record.programs))
        check_size(record)
        self.mesh_id = mesh_id
        self._settings = settings
        self._request = request
        self._forgotten = forgotten
        self._fail = fail
        self._envelope = envelope or PlainEnvelope()
        self._swim = Swim(record, settings, rng or random.Random(), authority)
        check_size(self._swim.me)  # now with its signature
        self._driver: Driver[Effect] = Driver(
            self, self._perform, tick_s=settings.tick_s, failed=fail, rest=self._swim.rest
        )
        self._ticks: Ticks | None = None  # None until started
        self._network: Network | None = None
        self._transport: GossipTransport
        if not isinstance(bound, socket.socket):
            self._transport = self._network = bound
            bound.receive = self._on_datagram
        elif bound.type == socket.SOCK_STREAM:
            self._transport = TcpTransport(bound, self._on_datagram)
        else:
            self._transport = UdpTransport(bound, self._on_datagram)
        self._peers_file = PeersFile(peers_file, self._swim) if peers_file is not None else None
        self.events = Events(self._current_core, self._run)
        self._joining: SeedJoiner | None = None
        self._rejecting: set[str] = set()  # addresses that rejected the last join for good
        #: Called with a request from another mesh, and this node's mesh id. True: this node is about to move there.
        self.on_other_mesh: Callable[[JoinRequest, str | None], bool] = lambda _request, _mesh_id: False
        self._joined = mesh_id is not None  # a returning member may accept joins immediately
        self._conflict = ""  # the error message, once another process is known to hold this identity
        self._in_flight: set[asyncio.Task[None]] = set()
        self._channel_peers = ChannelPeers(introduce, forget)
        self.old_members = OldMembers(record)
        self._round_trips = RoundTrips(settings.probe_interval_ticks * settings.tick_s)
        self._leave_complete: asyncio.Event | None = None
        self._source = ""  # source address of the datagram being processed
        #: Consecutive probes of other hosts that succeeded over the coordination channel, without any ack by gossip.
        self.channel_only_acks = 0
        self._closed = False

    async def start(self) -> None:
        """Start receiving and ticking, and publish this node as the first member."""
        await self._transport.open()
        self._ticks = Ticks(self._settings.tick_s, self._now())
        self._driver.start()
        self._publish(MemberChange(self.me, None))

    async def join(self, seeds: Sequence[str], timeout_s: float = 30.0, *, expect: int | None = None) -> bool:
        """Join through any seed (gossip "host:port"), or create a mesh if there are none. Return True if created.

        With `expect`, that many nodes that list each other as seeds bootstrap together: one creates the mesh once all
        are up.

        Seeds and stored peers are retried with backoff until the timeout. Raises JoinError with the reason for each
        seed, such as no response, a different mesh or a duplicate identity. A returning node that gets no response
        continues alone instead, unless its identity is in use.
        """
        if self.me.slots:
            self._update_release_info(slots=self.me.slots)
        stored = self._peers_file.load(self.mesh_id) if self._peers_file and self.mesh_id else []
        known = [peer.address for peer in stored if peer.address != self.me.address and not is_virtual(peer.address)]
        tried = list(dict.fromkeys([*seeds, *known]))
        is_returning = self.mesh_id is not None and (self.me.role == "node" or not seeds)
        entered = False
        try:
            entered = await self.contact(tried, min(timeout_s, _PEERS_S) if is_returning else timeout_s, expect)
        except JoinError as error:
            if self._conflict or not is_returning or self._rejecting.issuperset(seeds or tried):
                raise
            log.warning("no known peer responds; continuing alone, and retrying", mesh=self.mesh_id, error=str(error))
        founded = not entered and self.mesh_id is None
        self.mesh_id = self.mesh_id or uuid.uuid4().hex
        if not entered:
            if self._peers_file and self._peers_file.writer:
                await self._check_holder(self._peers_file.writer)  # no peer could name the original
            if self._conflict:
                raise JoinError(self._conflict)
            self._expect(stored)
        self._joined = True
        if self._peers_file:
            self._peers_file.claim(self.mesh_id)
            if entered:
                self._peers_file.save(self.mesh_id)
        await self._programs.wait()
        log.info("joined", mesh=self.mesh_id, members=self._swim.statistics()["live"])  # includes this node
        return founded

    async def contact(self, addresses: Sequence[str], timeout_s: float, expect: int | None = None) -> bool:
        """Enter the mesh through any address. Return False if this node should create it instead. Raises JoinError."""
        me = self._swim.me
        self._joining = joining = SeedJoiner(
            self._transport, self._seal_join, self._enter, me.node_id, me.name, self.mesh_id, self._network
        )
        joining.expect = expect if self.mesh_id is None else None
        joining.protocol_level = self.old_members.own_level
        joining.has_key = not isinstance(self._envelope, PlainEnvelope)
        try:
            entered = bool(addresses) and await joining.join(addresses, timeout_s)
        except JoinError, IdentityInUse:
            if not self._conflict:
                raise
        finally:
            self._rejecting, self._joining = joining.rejecting, None
        if self._conflict:
            raise JoinError(self._conflict)
        return entered

    def invite(self, address: str) -> None:
        """Send an invitation to join this mesh to the node at an address."""
        if not (me := self.me).outbound_only:
            invitation = JoinRequest(b"", me.node_id, me.name, self.mesh_id or "", inviter=me.address)
            self._transport.send(address, self._seal_join(invitation))

    async def invite_seeds(self, seeds: Sequence[str], *, except_at: Collection[str] = ()) -> None:
        """Send an invitation to each address of these seeds, as far as their names can be resolved promptly."""

        async def invite_at(seed: str) -> None:
            with suppress(OSError, ConfigError):
                async with asyncio.timeout(_RESOLVE_S):
                    for address in map(address_of, await self._transport.resolve(seed)):
                        if address not in except_at:
                            self.invite(address)

        await asyncio.gather(*(invite_at(seed) for seed in seeds if seed not in except_at))

    async def leave(self, timeout_s: float = 5.0) -> None:
        """Announce the leave and wait until it is acknowledged, fully gossiped or timed out."""
        if self._closed or not self._joined:
            return
        self._leave_complete = asyncio.Event()
        self._run(self._current_core().leave())
        if self._swim.statistics()["live"] > 1:
            try:
                async with asyncio.timeout(timeout_s):
                    await self._leave_complete.wait()
            except TimeoutError:
                log.info("timed out announcing the leave to peers", timeout_s=timeout_s)

    async def close(self) -> None:
        """Stop ticking and close the socket without announcing a leave. Idempotent."""
        if self._closed:
            return
        self._closed = True
        await self._driver.stop()
        await self.events.close()
        await self._programs.close()
        if self._peers_file and self._joined and self.mesh_id:
            self._peers_file.save(self.mesh_id)
        for task in list(self._in_flight):
            task.cancel()
        if self._in_flight:
            await asyncio.wait(self._in_flight)
        await self._transport.close()

    @property
    def me(self) -> Member:
        """This node as others see it."""
        member = self._swim.member(self._swim.me.node_id)
        assert member is not None
        return member

    def members(self) -> list[Member]:
        """All known members, this node included, sorted by name."""
        return list(map(self.old_members.shown, self._swim.members()))

    def record(self, node_id: str) -> Record | None:
        """Return a member's latest record, or None if it is unknown."""
        return self._swim.record(node_id)

    def round_trips(self) -> Mapping[str, float]:
        """Smoothed round trip of a probe in seconds, by node id."""
        return self._round_trips.seconds

    def statistics(self) -> dict[str, Any]:
        """Return the core's statistics and the transport's sent, received and dropped counters."""
        return {**self._swim.statistics(), **self._transport.counters}

    def set_load(self, slots: int, busy: int) -> None:
        """Report this node's total and busy task slots. Safe to call on every change."""
        self._run(self._current_core().set_load(slots, busy))

    @property
    def load(self) -> LoadNow:
        """This node's current load report."""
        return self._swim.load

    def apply_load(self, node_id: str, load: LoadNow) -> None:
        """Apply a member's load report that arrived out of band, unless it is stale."""
        self._run(self._current_core().apply_load(node_id, load))

    def set_tags(self, tags: Mapping[str, str]) -> None:
        """Replace and gossip this node's tags. Raises TooLarge."""
        decoded = parse_release_info(self._swim.me.tags.get(TAG, ""))
        record = msgspec.structs.replace(self._swim.me, tags=decoded.add_to(tags))
        self._describe(**self._programs.offer(record, self._programs.own))

    def set_programs(self, programs: Iterable[str]) -> None:
        """Replace and gossip the programs this node offers. Raises TooLarge."""
        self._describe(**self._programs.offer(self._swim.me, programs))

    def set_app(self, version: str) -> None:
        """Gossip this node's app version."""
        self._update_release_info(app=version)

    def set_home(self, home: str) -> None:
        """Gossip this node's state backend, in the format of `Member.home`."""
        self._update_release_info(home=home)

    def set_offers_digest(self, digest: str) -> None:
        """Gossip the digest of the models that this node offers."""
        self._update_release_info(offers_digest=digest)

    def set_retiring(self, notify: Iterable[str]) -> None:
        """Gossip that this node leaves for good. The members in `notify` are told directly.

        They could otherwise miss it, because the announcement of the leave replaces it in the broadcast queue.
        """
        self._update_release_info(retiring=True)
        for node_id in notify:
            self.announce_to(node_id)

    def _update_release_info(self, **about: str | int) -> None:
        tags = self._swim.me.tags
        decoded = msgspec.structs.replace(parse_release_info(tags.get(TAG, "")), **about)
        with suppress(TooLarge):  # optional information, omitted if the record is full
            self._describe(tags=decoded.add_to(tags))

    def advertise(self, address: str, channels: Mapping[ChannelName, str], *, outbound_only: bool) -> None:
        """Gossip new addresses for this node, if they differ. Raises TooLarge."""
        me = self._swim.me
        if (address, channels) != (me.address, me.channels):
            info = msgspec.structs.replace(parse_release_info(me.tags.get(TAG, "")), outbound_only=outbound_only)
            self._describe(address=address, channels=dict(channels), tags=info.add_to(me.tags))

    def reconnect(self, node_id: str) -> None:
        """Resynchronize with a member immediately, after a change of network."""
        self._run(self._current_core().reconnect(node_id))

    def announce_to(self, node_id: str) -> None:
        """Send our record to a member before connecting to it."""
        self._run(self._swim.announce_to(node_id))

    def refresh_signature(self) -> None:
        """Re-sign and gossip our record, for example after a key rotation."""
        self._run(self._current_core().describe())

    def submit_claim(self, update: bytes) -> None:
        """Apply and gossip an encoded claim supplied by an operator."""
        self._run(self._current_core().submit_claim(update))

    def probe_on_hint(self, node_id: str) -> None:
        """Probe a member immediately after an external hint that it has failed."""
        self._run(self._current_core().probe_on_hint(node_id))

    def answer_push_pull(self, message: PushPull, caller: Caller) -> Exchange:
        """Respond to a state exchange. Raises JoinError if the sender may not join, InvalidInput if malformed."""
        if not self._joined:
            raise Unreachable("this node is still joining; retry shortly", retry_after_s=1.0)
        if message.mesh_id != self.mesh_id:
            raise JoinError(other_mesh(self.mesh_id, message.mesh_id))
        try:
            decoded = decode_update(message.exchange.source)
            if not isinstance(decoded, Alive) or decoded.record.node_id != caller.peer:
                raise InvalidInput(f"a state exchange from {caller.peer} must carry its own record")
            answer, effects = self._current_core().answer_exchange(message.exchange)
        except (msgspec.MsgspecError, ValueError) as error:
            raise InvalidInput(f"state exchange: {error}") from None
        self._run(effects)
        if refusal := self.old_members.refusal(decoded.record):
            raise JoinError(refusal)
        return answer

    def answer_channel_ping(self, message: ChannelPing, caller: Caller) -> Ack:  # noqa: ARG002 - responder signature
        """Answer a ping that came over the coordination channel."""
        ack, effects = self._current_core().reached(message.ping)
        self._run(effects)
        return ack

    def responders(self) -> dict[type[Request[Any]], Callable[[Any, Caller], Any]]:
        """Return the request handlers for the coordination channel."""
        return {
            PushPull: self.answer_push_pull,
            ChannelPing: self.answer_channel_ping,
            GetPrograms: lambda _, __: self._programs.own,
        }

    def tick(self) -> list[Effect]:
        """Advance the core by the elapsed time. The driver calls this when a timer is due."""
        swim, ticks = self._swim, self._ticks
        effects = swim.tick(ticks.passed(self._now(), swim.rest())) if ticks is not None else []
        self._check_leave_complete()
        if self._peers_file and self._joined and self.mesh_id:
            self._peers_file.save_if_due(self.mesh_id, self._now())
        return effects

    def _check_leave_complete(self) -> None:
        if self._leave_complete is not None and self._swim.leave_complete:
            self._leave_complete.set()

    def _expect(self, stored: Iterable[StoredPeer]) -> None:
        for peer in stored:
            with suppress(ValueError):  # the file was edited, or written by another version
                self._run(self._current_core().expect(bytes.fromhex(peer.alive)))

    # Effects.

    def _current_core(self) -> Swim:
        """Return the core advanced to the current time. Use this before any call that may set a timer."""
        if not self._closed and (due := self.tick()):
            self._driver.run(due)
        return self._swim

    def _run(self, effects: Iterable[Effect]) -> None:
        if not self._closed:
            self._driver.run(effects)
            if self._ticks is not None:
                self._driver.expedite(self._ticks.end(self._swim.rest()))

    def _perform(self, effect: Effect) -> None:
        if self._conflict:
            return
        match effect:
            case Send():
                if isinstance(effect.message, Ping):
                    self._round_trips.sent(effect.message.sequence, effect.message.target, self._now())
                    if (target := self._swim.member(effect.message.target)) is not None and target.state == "dead":
                        # It may have restarted, and would drop a datagram that is bound to its previous process.
                        self._envelope.moved(effect.address)
                # Do not bind a ping to a node id, so that a different node at that address can respond.
                self._send(effect.address, effect.message, "" if isinstance(effect.message, Ping) else effect.peer)
            case SendReliable():
                self._start_request(effect.peer, effect.message)
            case Changed():
                self._publish(effect.change)
            case MemberRemoved():
                self._channel_peers.unregister(effect.node_id)
                self._forgotten(effect.node_id)
                self._round_trips.forget(effect.node_id)
            case Expelled():
                self._fail(JoinError("the mesh's certificate authority has revoked this node; it must not run here"))
            case DuplicateIdentity():
                self._stop_as_duplicate(effect.holder)
            case UserEventReceived():
                self.events.dispatch(effect.event)
            case QueryAnswered():
                self.events.on_response(effect)

    def _send(self, address: str, message: Message, peer: str) -> None:
        if self.mesh_id is not None:
            for body in encode_datagrams(message):
                self._transport.send(address, self._envelope.seal(body, self.mesh_id, peer, address))

    def _publish(self, change: MemberChange) -> None:
        member = change.member
        record = self._swim.record(member.node_id)
        if member.node_id != self._swim.me.node_id:
            if member.state in ("alive", "suspect"):
                if member.address != self._source and self._channel_peers.is_new(member, record):
                    self._envelope.moved(member.address)
                self._channel_peers.register(member, record)
                if self._peers_file and self._joined and self.mesh_id:
                    self._peers_file.save_if_new(self.mesh_id, change)
            else:
                self._channel_peers.unregister(member.node_id)
        self._programs.publish(self.old_members.apply(change, record), record)

    def _start_request(self, peer: str, message: Exchange | Ping) -> None:
        if self.mesh_id is None or len(self._in_flight) >= _IN_FLIGHT_MAX or self._closed:
            return
        task = asyncio.get_running_loop().create_task(self._run_request(peer, message, self.mesh_id))
        self._in_flight.add(task)
        task.add_done_callback(self._in_flight.discard)

    async def _run_request(self, peer: str, message: Exchange | Ping, mesh_id: str) -> None:
        try:
            if isinstance(message, Exchange):
                await self._exchange(peer, message, mesh_id)
                return
            # Wait as long as the slowest probe: a late ack tells the detector that the member is slow, and not dead.
            settings = self._settings
            timeout_s = settings.probe_interval_ticks * settings.tick_s * max(1, settings.health_max)
            ack = await self._request(peer, ChannelPing(message), timeout_s=timeout_s)
            record = self._swim.record(peer)
            if record is not None and self._is_other_host(record.address):
                self.channel_only_acks += 1
            self._run(self._current_core().step(ack, ""))
        except MeshError as error:
            # No retry needed: the probe times out, and the next exchange picks another peer.
            log.debug("membership request failed", peer=peer, asked=type(message).__name__, error=str(error))

    def _is_other_host(self, address: str) -> bool:
        """Whether gossip with this address crosses the network directly."""
        host = address.rpartition(":")[0]
        is_local = host == self._swim.me.address.rpartition(":")[0] or is_loopback(host)
        return not (is_local or is_virtual(address))

    async def _exchange(self, peer: str, half: Exchange, mesh_id: str) -> None:
        answer = await self._request(peer, PushPull(mesh_id, half), timeout_s=_EXCHANGE_S)
        self._run(self._current_core().finish_exchange(peer, answer))

    def _stop_as_duplicate(self, holder: IdentityHolder) -> None:
        """Fall silent for good, and disconnect from every peer, so that this process cannot use the holder's vote."""
        self._conflict = duplicate(self._swim.me.node_id, holder)
        self._joined = False  # a leave or join response would be attributed to the other process
        for member in self.members():
            self._channel_peers.unregister(member.node_id)
        self._fail(JoinError(self._conflict))

    @staticmethod
    def _now() -> float:
        return asyncio.get_running_loop().time()

    def _describe(self, **changes: Any) -> None:
        check_size(msgspec.structs.replace(self._swim.me, **changes))
        self._run(self._current_core().describe(**changes))

    # Incoming datagrams.

    def _on_datagram(self, datagram: bytes, source: str) -> None:
        try:
            body, without_mesh = self._envelope.open(datagram, self.mesh_id, source)
            message = decode_datagram(body)
        except Dropped as reason:
            self._transport.counters[f"dropped_{reason}"] += 1
            return
        except UNDECODABLE:
            self._transport.counters["dropped_malformed"] += 1
            return
        match message:
            case JoinRequest():
                self._answer_join(message, source, len(datagram))
            case JoinResponse() | JoinRejection():
                if self._joining is not None:
                    self._joining.on_response(message)
            case DialBackRequest() | DialBackReport():
                if self._network is not None:
                    self._network.on_dial_back(message, source)
            case _:
                if without_mesh:
                    self._transport.counters["dropped_malformed"] += 1
                    return
                if isinstance(message, Ack):
                    self._round_trips.answered(message.sequence, message.source, self._now())
                    if self.channel_only_acks and self._is_other_host(source):
                        self.channel_only_acks = 0
                self._source = source
                self._run(self._current_core().step(message, source))
                self._source = ""
                self._check_leave_complete()

    # Sending and handling join requests.

    def _seal_join(self, message: JoinRequest | JoinResponse | JoinRejection, address: str = "") -> bytes:
        return self._envelope.seal(encode(message), None, address=address)

    def respond_to_join(self, request: JoinRequest) -> JoinResponse | JoinRejection:
        """Accept or reject a join request, however it arrived."""
        if self._network is not None and (redirect := self._network.redirect(request)) is not None:
            return redirect
        refusal = self.old_members.refused.get(request.node_id)
        if refusal and is_too_old(request.protocol_level, self.old_members.own_level):  # else it was upgraded since
            return JoinRejection(request.nonce, self._swim.me.node_id, refusal, retry=False)
        mesh_id = self.mesh_id if self._joined else None
        if request.mesh_id not in ("", self.mesh_id) and self.on_other_mesh(request, mesh_id):
            mesh_id = None
        answer = answer_join(request, self._swim, mesh_id, dials_back=self._network is not None)
        if isinstance(answer, JoinResponse) or not answer.retry:
            return answer
        may_found = self._joining is None or self._joining.may_found
        return msgspec.structs.replace(answer, has_mesh=self.mesh_id is not None, may_found=may_found)

    def _answer_join(self, request: JoinRequest, source: str, length: int) -> None:
        if self._joining is not None and self._joining.is_own(request):
            return
        answer = self.respond_to_join(request)
        if request.inviter:
            return
        datagram = self._seal_join(answer, source)
        if isinstance(answer, JoinResponse) and len(datagram) > length:
            datagram = self._seal_join(msgspec.structs.replace(answer, holder=None), source)
        if len(datagram) > length:
            self._transport.counters["dropped_unpadded_join"] += 1
            return
        self._transport.send(source, datagram)

    async def _enter(self, answer: JoinResponse) -> None:
        seed = read_answer(answer, self.mesh_id)
        if self.old_members.refusal(seed):
            release = parse_release_info(seed.tags.get(TAG, "")).release
            raise SeedFailure(
                f"{seed.name} runs meshnode {release}, which is too old for this node; upgrade its mesh to "
                f"{PREVIOUS_RELEASE} first, or stop all of its nodes and upgrade them together",
                final=True,
            )
        before, self.mesh_id = self.mesh_id, answer.mesh_id
        try:
            if answer.holder is not None:
                await self._check_holder(answer.holder, seed.address)
            if self._conflict:
                raise IdentityInUse
            self._run(self._current_core().meet(answer.alive))
            await self._exchange(seed.node_id, self._swim.offer(), answer.mesh_id)
        except BaseException:
            self.mesh_id = before
            raise

    async def _check_holder(self, holder: IdentityHolder, *helpers: str) -> None:
        me = self._swim.me
        if holder.address == me.address or holder.started == me.started:
            return  # this process, or a previous run at the same address
        self._run(self._current_core().identify(holder, *helpers))
        await asyncio.sleep(self._settings.probe_timeout_ticks * self._settings.tick_s)
