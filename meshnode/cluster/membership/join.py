"""The join handshake, which obtains a seed's record and the mesh id.

    joiner                                   any member
      JoinRequest, padded  ───────────────>
                           <───────────────  JoinResponse: mesh id, its record, any holder of the joiner's identity
                                             or JoinRejection: wrong mesh, revoked, or the seed is still joining
      PushPull over the coordination channel: the full state

The member is stateless and its response is never larger than the request, so spoofing gives no amplification. All seed
addresses are tried concurrently and the first response wins. Failed rounds are retried with backoff until the timeout;
the error then gives the reason for each seed.

A seed that does not respond promptly is also asked on its relay port. Before the state exchange, the `Network` decides
whether this node joins directly or through the seed as its relay.
"""

from __future__ import annotations

import asyncio
import ipaddress
import os
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import TypeAlias

import msgspec

from channels.spec import CHANNELS, COORDINATION
from meshnode.cluster.membership.messages import (
    Alive,
    IdentityHolder,
    JoinRejection,
    JoinRequest,
    JoinResponse,
    Record,
    decode_update,
    encode,
)
from meshnode.cluster.membership.network import Network, SeedContact
from meshnode.cluster.membership.seed_outcomes import (
    NoNodeFound,
    SeedFailure,
    SeedIsSelf,
    by_address,
    combined,
    describe_failures,
    ip_of,
    is_hopeless,
    possible_members,
    silent_seeds,
)
from meshnode.cluster.membership.swim import Swim
from meshnode.cluster.membership.udp_transport import GossipTransport, SocketAddress, address_of
from meshnode.cluster.membership.zmtp_greeting import mechanism_at
from meshnode.core.addresses import split_address
from meshnode.core.backoff import backoff_delay
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.host.setup_advice import start_with
from meshnode.core.logs import get_logger
from meshnode.errors import NO_SEED_JOINED, ConfigError, JoinError, MeshError, Unreachable

log = get_logger("meshnode.membership")

_ANSWER_S = 0.6  # timeout of one join request
_RESEND_S = 0.2
_ENTER_S = 5.0  # state exchange timeout before trying the next seed; it doubles each time, for slow links
_RETURN_S = 8.0  # a restarted 0.9.0 member responds like a node without a mesh, but for less time than this
_BACKOFF_S, _BACKOFF_MAX_S = 0.1, 2.0

_Reply: TypeAlias = JoinResponse | JoinRejection | None


class IdentityInUse(Exception):
    """Another process runs with this node's identity. That ends the join, whatever the other seeds respond."""


class SeedJoiner(msgspec.Struct):
    """Contacts seeds. `seal` encodes a request as a datagram; `enter(answer)` joins or raises SeedFailure."""

    carrier: GossipTransport
    seal: Callable[[JoinRequest], bytes]
    enter: Callable[[JoinResponse], Awaitable[None]]
    node_id: str
    name: str
    mesh_id: str | None
    network: Network | None = None  # None: no relays
    protocol_level: int = 0
    has_key: bool = False  # whether this node has a mesh key
    expect: int | None = None  # nodes that bootstrap a new mesh together; None: the first seed creates it
    rejecting: set[str] = set()  # the seeds through which retrying cannot help
    may_found: bool = True  # until the first seed turns out to be another node
    _founders: dict[str, bool] = {}  # by id: the seeds' latest `may_found`
    _waiting: dict[bytes, asyncio.Future[JoinResponse | JoinRejection]] = {}
    _silent: dict[SocketAddress, SeedFailure] = {}  # cached diagnoses of unresponsive seeds
    _joining_since: dict[str, float] = {}  # by id, for seeds that do not report whether they have a mesh
    _enter_s: float = _ENTER_S

    async def join(self, seeds: Sequence[str], timeout_s: float) -> bool:
        """Join through any seed. Return False if this node should create the mesh instead.

        A mesh is created only when most seeds, counting this node, report that they are in none. The first seed
        creates it, so all nodes can share one seed list. With `expect`, the node with the smallest id does, once that
        many are up. A seed that runs but does not let this node in, as with another key, may be in a mesh, and
        prevents a new one. Raises JoinError.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        backoff, rounds = _BACKOFF_S, 0
        reasons: dict[str, Exception] = {}
        members: set[str] = set()
        reported = ""
        while True:
            earlier, reasons = reasons, {}
            if await self._round(seeds, reasons, deadline):
                return True
            rounds += 1
            outcomes = by_address(seeds, reasons)
            self.may_found = isinstance(next(iter(outcomes.values())), SeedIsSelf)
            if self.mesh_id is None:
                members = possible_members(outcomes, earlier=members)
            if not members and self._should_bootstrap(outcomes, rounds):
                return False
            self.rejecting = {
                seed for seed, reason in reasons.items() if isinstance(reason, SeedFailure) and reason.final
            }
            if is_hopeless(outcomes) or loop.time() + backoff >= deadline:
                if earlier and loop.time() >= deadline:
                    reasons = earlier  # the deadline cut this round short, so it saw only timeouts
                message = describe_failures(seeds, reasons)
                raise JoinError(f"{NO_SEED_JOINED} ({message}){self._missing(by_address(seeds, reasons))}")
            if rounds >= 2 and (missing := self._missing(outcomes)) not in ("", reported):
                log.warning(f"no mesh has been found or founded yet{missing}", seeds=list(seeds))
                reported = missing
            await asyncio.sleep(backoff)
            backoff = backoff_delay(backoff, _BACKOFF_MAX_S)

    def _should_bootstrap(self, outcomes: dict[str, Exception], rounds: int) -> bool:
        """Return whether this node should create the mesh, given the last round of responses."""
        if self._lacks_majority(outcomes):
            return False
        joiners = self._joiners(outcomes)
        if self.expect is not None:
            return len(joiners) >= self.expect and min(joiners) == self.node_id
        if all(isinstance(outcome, SeedIsSelf) for outcome in outcomes.values()):
            return True
        has_rival = any(self._founders.get(one) and one < self.node_id for one in joiners)  # with another seed order
        return self.may_found and rounds >= 2 and not has_rival

    def _joiners(self, outcomes: dict[str, Exception]) -> set[str]:
        """Return the ids of the nodes that are in no mesh. Each counts once, however many seeds name it."""
        return {self.node_id} | {one.joiner for one in outcomes.values() if isinstance(one, SeedFailure) and one.joiner}

    def _lacks_majority(self, outcomes: dict[str, Exception]) -> bool:
        return len(self._joiners(outcomes)) <= len(silent_seeds(outcomes))

    def _missing(self, outcomes: dict[str, Exception]) -> str:
        """Return the end of a message, which names what a new mesh is waiting for."""
        if self.mesh_id is not None:
            return ""
        silent = silent_seeds(outcomes)
        waiting = f"; waiting for {', '.join(silent)}" if silent else ""
        running = len(self._joiners(outcomes))
        if self.expect is not None and running < self.expect:
            return f"{waiting}; {running} of the {self.expect} expected nodes are running, start the others"
        first, *others = outcomes
        may_found = self.expect is not None or self.may_found
        if may_found and self._lacks_majority(outcomes):
            return f"{waiting}; a mesh is founded only when most seeds report that they are in none, so start those too"
        is_later_seed = any(isinstance(outcomes[seed], SeedIsSelf) for seed in others)
        if not may_found and is_later_seed and isinstance(outcomes[first], NoNodeFound):
            return f"; only {first}, the first seed or lowest address, founds a new mesh, so start that node too"
        return ""

    def on_response(self, answer: JoinResponse | JoinRejection) -> None:
        """Deliver a join response to its pending request, if any."""
        waiting = self._waiting.get(answer.nonce)
        if waiting is not None and not waiting.done():
            waiting.set_result(answer)

    def is_own(self, request: JoinRequest) -> bool:
        """Return whether this node sent the request, which means the seed address is its own."""
        waiting = self._waiting.get(request.nonce)
        if waiting is not None and not waiting.done():
            waiting.set_exception(SeedIsSelf("this node's own address"))
        return waiting is not None

    async def _round(self, seeds: Sequence[str], reasons: dict[str, Exception], deadline: float) -> bool:
        tasks = {asyncio.ensure_future(self._contact_seed(seed, deadline)): seed for seed in seeds}
        pending = set(tasks)
        try:
            while pending:
                done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    try:
                        await self._complete_join(tasks[task], task.result(), deadline)
                    except (SeedFailure, SeedIsSelf, MeshError) as error:
                        reasons[tasks[task]] = error
                    else:
                        return True
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        return False

    async def _complete_join(self, seed: str, contact: SeedContact, deadline: float) -> None:
        """Complete the join through the member at `seed`. Raises SeedFailure or MeshError."""
        answer, loop = contact.response, asyncio.get_running_loop()
        remaining_s = deadline - loop.time()
        if self.network is not None:
            await self.network.prepare(contact)
        try:
            async with asyncio.timeout(min(remaining_s, self._enter_s)):
                await self.enter(answer)
        except (Unreachable, TimeoutError) as error:
            if isinstance(error, TimeoutError):
                self._enter_s *= 2
            if (elsewhere := await self._mismatched_address(seed, answer)) is not None:
                message = f"the seed responds, but not at its advertised address {elsewhere}"
                raise SeedFailure(f"{message}; {start_with('--advertise HOST')}", final=False) from None
            if isinstance(error, MeshError):
                raise
            raise SeedFailure("the seed responds to gossip, but not on its coordination channel", final=False) from None

    async def _mismatched_address(self, seed: str, answer: JoinResponse) -> str | None:
        """Return the member's advertised address if its host differs from the seed's."""
        decoded = decode_update(answer.alive)  # already validated by `enter`
        assert isinstance(decoded, Alive)
        hosts = []
        for address in (seed, decoded.record.address):
            try:
                hosts.append({ip[0] for ip in await self.carrier.resolve(address)})
            except OSError, ConfigError:
                hosts.append(set())
        return None if hosts[0] & hosts[1] else decoded.record.address

    async def _contact_seed(self, seed: str, deadline: float, *, may_redirect: bool = True) -> SeedContact:
        try:
            split_address(seed)
            async with asyncio.timeout(5.0):
                addresses = await self.carrier.resolve(seed)
        except ConfigError as error:
            raise NoNodeFound(str(error), final=True) from None
        except TimeoutError:
            raise NoNodeFound("resolving the name timed out", final=False) from None
        except OSError as error:
            raise NoNodeFound(f"the name can't be resolved ({error.strerror})", final=False) from None
        if not addresses:
            raise NoNodeFound("the name resolves to no address", final=False)
        outcomes: dict[SocketAddress, Exception] = {}

        async def attempt(address: SocketAddress) -> SeedContact | None:
            try:
                return _reachable(await self._contact_address(address, deadline), addresses)
            except (SeedFailure, SeedIsSelf) as error:
                outcomes[address] = error
                return None

        attempts = [asyncio.create_task(attempt(address)) for address in addresses]
        try:
            for finished in asyncio.as_completed(attempts):
                contact = await finished
                if contact is not None:
                    return contact
        finally:
            for task in attempts:
                task.cancel()
            await asyncio.gather(*attempts, return_exceptions=True)
        for outcome in outcomes.values():
            if may_redirect and isinstance(outcome, SeedFailure) and outcome.redirect:
                return await self._contact_seed(outcome.redirect, deadline, may_redirect=False)
        raise combined(outcomes)

    async def _contact_address(self, address: SocketAddress, deadline: float) -> SeedContact:
        decoded, over_tcp = await self._request_either_way(address, deadline)
        if decoded is None:
            raise await self._diagnose_timeout(address, deadline)
        if isinstance(decoded, JoinRejection):
            self._founders[decoded.node_id] = decoded.may_found
            joiner = decoded.node_id if self._is_in_no_mesh(decoded) else ""
            raise SeedFailure(decoded.reason, final=not decoded.retry, joiner=joiner, redirect=decoded.redirect)
        return SeedContact(decoded, address_of(address), over_tcp)

    def _is_in_no_mesh(self, rejection: JoinRejection) -> bool:
        if not rejection.retry or rejection.redirect:
            return False
        if rejection.has_mesh is not None:
            return not rejection.has_mesh
        now = asyncio.get_running_loop().time()
        return now - self._joining_since.setdefault(rejection.node_id, now) > _RETURN_S

    async def _request_either_way(self, address: SocketAddress, deadline: float) -> tuple[_Reply, bool]:
        """Send a join request by gossip and to the relay port. Raises SeedIsSelf.

        Returns the response, and whether it came only from the relay port.
        """
        if self.network is not None and self.network.skips_gossip_socket:
            return await self._request_over_tcp(address, deadline), True
        fallback = asyncio.ensure_future(self._request_over_tcp(address, deadline, delay_s=_RESEND_S))
        try:
            response = await self._request(address, deadline, fallback)
            return (response, False) if response is not None else (await fallback, True)
        except SeedIsSelf:
            # With `ssh -L 7700:...`, UDP to this address reaches this node, but TCP reaches the seed.
            if (response := await self._request_over_tcp(address, deadline)) is None:
                raise
            return response, True
        finally:
            fallback.cancel()

    def _new_request(self) -> JoinRequest:
        nonce = os.urandom(16)
        return JoinRequest(nonce, self.node_id, self.name, self.mesh_id or "", protocol_level=self.protocol_level)

    async def _request_over_tcp(self, address: SocketAddress, deadline: float, delay_s: float = 0.0) -> _Reply:
        """Send a join request to the relay port. Return None if nothing responds, or this node itself does."""
        if self.network is None:
            return None
        request = self._new_request()
        with suppress(TimeoutError, SeedFailure):
            async with asyncio.timeout_at(deadline):
                await asyncio.sleep(delay_s)
                response = await self.network.request_over_tcp(address_of(address), request)
            responder = read_answer(response, None) if isinstance(response, JoinResponse) else response
            return response if responder is not None and responder.node_id != self.node_id else None
        return None

    async def _request(
        self, address: SocketAddress, deadline: float, fallback: asyncio.Future[_Reply] | None = None
    ) -> _Reply:
        """Send a join request as a datagram and return the response, or None on timeout. Raises SeedIsSelf.

        The timeout restarts when `fallback` gets a response, so that a slow seed is not mistaken for blocked UDP.
        """
        loop = asyncio.get_running_loop()
        request = self._new_request()
        request = request.padded(len(self.seal(request)))
        answer = self._waiting[request.nonce] = loop.create_future()
        until = min(deadline, loop.time() + _ANSWER_S)
        try:
            while not answer.done() and (fallback is not None or loop.time() < until):
                self.carrier.send_to(address, self.seal(request))  # re-encrypt to pass replay protection
                await asyncio.wait([answer], timeout=_RESEND_S)
                if fallback is not None and fallback.done():
                    until = until if fallback.result() is None else loop.time() + _ANSWER_S
                    fallback = None
            return answer.result() if answer.done() else None
        finally:
            del self._waiting[request.nonce]
            if not answer.done():
                answer.cancel()

    async def _diagnose_timeout(self, address: SocketAddress, deadline: float) -> SeedFailure:
        """Diagnose an unresponsive seed. A mesh with a key ignores nodes that use a different key."""
        if (known := self._silent.get(address)) is not None:
            return known
        host, port = str(address[0]), int(address[1])
        # With a fixed base port, the coordination channel is at base + 2.
        mechanism, here = await asyncio.gather(
            mechanism_at(host, port + COORDINATION.port_offset), mechanism_at(host, port)
        )
        seed = address_of(address)
        if here and (owner := await self._owner_of_channel(address, deadline)) is not None:
            failure = SeedFailure(f"that is a channel port of {owner[0]}; join it with --seed {owner[1]}", final=True)
        elif mechanism == "CURVE" and not self.has_key:
            hint = "start this one with --mesh-key and a copy of that key"
            failure = SeedFailure(f"the node at {seed} uses a mesh key; {hint}", final=True, hint=hint)
        elif mechanism == "NULL" and self.has_key:
            hint = "restart it with this one's key, or give this one --insecure"
            failure = SeedFailure(f"the node at {seed} runs without a key; {hint}", final=True, hint=hint)
        else:
            hint = self._timeout_hint(mechanism, address)
            message = f"no answer from {seed}; {hint}"
            if self.network is not None and not _is_loopback(address):
                message += f" If so, allow outgoing TCP to port {port}"
            if mechanism:
                return SeedFailure(message, final=False, hint=hint)
            return NoNodeFound(message, final=False, hint=hint, address=seed)
        self._silent[address] = failure
        return failure

    async def _owner_of_channel(self, address: SocketAddress, deadline: float) -> tuple[str, str] | None:
        """Return the name and gossip address of the node that uses this port for a channel, if it responds."""
        host, port, *more = address
        bases = [(host, port - spec.port_offset, *more) for spec in CHANNELS if port > spec.port_offset]
        answers = await asyncio.gather(*(self._request(base, deadline) for base in bases), return_exceptions=True)
        for base, answer in zip(bases, answers, strict=True):
            if isinstance(answer, JoinResponse):
                with suppress(SeedFailure, ConfigError):
                    record = read_answer(answer, None)
                    if any(split_address(one.removeprefix("tcp://"))[1] == port for one in record.channels.values()):
                        return record.name, address_of(base)
        return None

    def _timeout_hint(self, mechanism: str, address: SocketAddress) -> str:
        if not self.has_key:
            return "is a node running there? If its mesh has a key, start this one with --mesh-key and a copy of it"
        if mechanism == "CURVE":
            return "a node is running there: does it have the same mesh key (see --mesh-key), and do both clocks agree?"
        # Without --bind a node listens on loopback only.
        bound = "" if _is_loopback(address) else " with --bind 0.0.0.0"
        return f"is a node with the same mesh key running there{bound}, and do both clocks agree?"


def answer_join(
    request: JoinRequest, swim: Swim, mesh_id: str | None, *, dials_back: bool = False
) -> JoinResponse | JoinRejection:
    """Build the response to a join request. `mesh_id` is None while this node is still joining."""
    me = swim.me
    if swim.is_revoked(request.node_id):
        reason = "the mesh's certificate authority has revoked this node; certify a new data directory to join again"
        return JoinRejection(request.nonce, me.node_id, reason, retry=False)
    if mesh_id is None:
        return JoinRejection(request.nonce, me.node_id, f"{me.name} is still joining a mesh itself", retry=True)
    if request.mesh_id and request.mesh_id != mesh_id:
        return JoinRejection(request.nonce, me.node_id, other_mesh(mesh_id, request.mesh_id), retry=False)
    member, record = swim.member(request.node_id), swim.record(request.node_id)
    holder = None
    if member is not None and record is not None and member.state in ("alive", "suspect", "dead"):  # perhaps cut off
        holder = IdentityHolder(record.name, record.address, record.started)
    return JoinResponse(request.nonce, mesh_id, encode(Alive(me)), holder, time.time_ns() // 1_000_000, dials_back)


def read_answer(answer: JoinResponse, mesh_id: str | None) -> Record:
    """Return the responder's record. Raises SeedFailure if it is malformed or from another mesh."""
    try:
        decoded = decode_update(answer.alive)
    except UNDECODABLE as error:
        raise SeedFailure(f"malformed response ({error}); use the same meshnode version", final=True) from None
    if not isinstance(decoded, Alive):
        raise SeedFailure("malformed response; use the same meshnode version", final=True)
    if mesh_id is not None and answer.mesh_id != mesh_id:
        raise SeedFailure(other_mesh(answer.mesh_id, mesh_id), final=True)
    return decoded.record


def _reachable(contact: SeedContact, attempts: Sequence[SocketAddress]) -> SeedContact:
    """Return the contact if the member's advertised address is usable or not needed. Raises SeedFailure otherwise."""
    try:
        decoded = decode_update(contact.response.alive)
        host = split_address(decoded.record.address)[0] if isinstance(decoded, Alive) else ""
        is_loopback = ipaddress.ip_address(host).is_loopback
    except msgspec.MsgspecError, ConfigError, ValueError:
        return contact  # a host name, or malformed data that `read_answer` rejects
    if is_loopback and not contact.over_tcp and not any(_is_loopback(address) for address in attempts):
        message = f"the seed advertises the loopback address {host}; {start_with('--advertise HOST')}"
        raise SeedFailure(message, final=True)
    return contact


def _is_loopback(address: SocketAddress) -> bool:
    return ip_of(address).is_loopback


def other_mesh(theirs: str | None, ours: str) -> str:
    """Format the error message for a mesh id mismatch. The seed cannot know how the joining node was started."""
    return (
        f"it belongs to mesh {theirs}, this node to mesh {ours}; use another seed, or another data directory; "
        "if `up` started this node, leave its mesh with `meshnode down --leave`, and then join again"
    )


def duplicate(node_id: str, holder: IdentityHolder) -> str:
    """Format the error message for a duplicate identity."""
    return (
        f"identity {node_id} already runs as {holder.name!r} at {holder.address}; was a data directory "
        "copied? To run a separate node, start it with an empty data directory"
    )
