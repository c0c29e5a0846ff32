"""Decides how peers reach this node, directly or through a relay: at join, and again when the network changes.

The node advertises an address once a member has dialed it (`reachability`). If the member can dial none, the node
becomes outbound-only. While nobody responds it keeps its address, because an outage does not show that the address is
wrong. If members respond only over their channels, gossip is blocked, and the node uses a relay until it works again.

A relay whose UDP is blocked first moves its own members, and stays as it is if one cannot move. Two nodes alone cannot
tell whose firewall is at fault, so the one that started later moves.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from channels.rng import chance
from channels.transport import CHANNEL_NAMES, ChannelName
from meshnode.cluster.membership.join import read_answer
from meshnode.cluster.membership.network import SeedContact
from meshnode.cluster.membership.seed_outcomes import SeedFailure
from meshnode.cluster.membership.service import Membership
from meshnode.cluster.relay import protocol
from meshnode.cluster.relay.reachability import DialBack, Verdict, blocked_ports
from meshnode.cluster.relay.routes import NO_RELAY, Route
from meshnode.cluster.relay.server import Relay
from meshnode.cluster.relay.uplink import MAX_CANDIDATES, Uplink
from meshnode.core.addresses import ANY_HOST, is_loopback, is_own_ip, join_address, source_host, split_address
from meshnode.core.backoff import backoff_delay
from meshnode.core.logs import get_logger

log = get_logger("meshnode.relay")

POLL_S = 2.0
#: After a change the checks back off between these intervals. An isolated node stops at ISOLATED_S.
RECHECK_S, ISOLATED_S, RECHECK_MAX_S = 4.0, 16.0, 300.0
#: Members asked per check.
MAX_WITNESSES = 3
#: Gossip counts as blocked after this many consecutive probes that succeeded only over a channel.
BLOCKED_AFTER_ACKS = 4
#: How long the older of two nodes waits for the other to move. Neither knows whose firewall is at fault.
DEFER_S = 15.0
VACATE_S = 10.0
FORCED = "it was started with --outbound-only"


class Policy(NamedTuple):
    """The settings that govern a node's address.

    may_move: the host was not configured, so any address of this machine may be advertised.
    default_host: returns such an address, also on a network without a default route.
    has_own_key: the mesh key is one that other machines can have, and not the Unix user's.
    """

    seeds: Sequence[str] = ()
    outbound_only: bool = False
    may_move: bool = False
    default_host: Callable[[], str] | None = None
    has_own_key: bool = True


class DirectAddress(NamedTuple):
    """The gossip address and channel endpoints that a node advertises while it is reachable."""

    address: str
    channels: Mapping[ChannelName, str]

    @property
    def host(self) -> str:
        """The host that all of them share."""
        return split_address(self.address)[0]

    @property
    def ports(self) -> dict[ChannelName, int]:
        """The port of each channel."""
        return {name: int(endpoint.rpartition(":")[2]) for name, endpoint in self.channels.items()}

    def at(self, host: str) -> DirectAddress:
        """Return the same ports on another host."""
        channels = {name: f"tcp://{join_address(host, port)}" for name, port in self.ports.items()}
        return DirectAddress(join_address(host, split_address(self.address)[1]), channels)


class AddressMonitor:
    """Chooses the advertised address. `reason` says why the node is outbound-only, and is empty if it is not."""

    def __init__(
        self, membership: Membership, policy: Policy, dial_back: DialBack, relay: Relay, uplink: Uplink
    ) -> None:
        self._membership = membership
        self._policy = policy
        self._dial_back = dial_back
        self._relay = relay
        self._uplink = uplink
        self._last_seed = ANY_HOST
        self._has_moved = False  # the route to the mesh has changed since a member last dialed this node
        self._switching = asyncio.Lock()  # an isolated node retries its seeds while `run` looks for a relay
        self._has_lost_gossip = False  # that is why this node uses a relay
        self.gossip_problem = ""  # set while gossip is blocked and no relay replaces it
        self.direct = DirectAddress(membership.me.address, membership.me.channels)
        self.reason = FORCED if policy.outbound_only else ""

    def start(self) -> None:
        """Hide the direct address of a node that is outbound-only by configuration."""
        if self._policy.outbound_only:
            self.advertise_route(Route(NO_RELAY, self._uplink.handle))

    def advertise_route(self, route: Route) -> None:
        """Advertise a virtual address, and resynchronize with its relay."""
        # The endpoints only have to change with the relay.
        channels = dict.fromkeys(CHANNEL_NAMES, f"relay://{route.member[:8]}")
        self._membership.advertise(route.address, channels, outbound_only=True)
        self._membership.reconnect(route.member)

    async def change_relay(self, endpoint: str) -> None:
        """Attach to another relay, unless this node has become reachable. Open tunnels stay. Raises OSError."""
        async with self._switching:
            if self._uplink.is_active:
                await self._uplink.attach(endpoint)

    def correct_address(self, source: str) -> bool:
        """Advertise the interface that routes to a joiner, unless a member uses the current address.

        Returns whether the address changed.
        """
        host = source_host(source)
        if not self._policy.may_move or self._witnesses("alive") or host is None or host == self.direct.host:
            return False
        self._move(host)
        return True

    # Joining.

    async def prepare(self, contact: SeedContact) -> None:
        """Choose the address with which to join through a seed. Raises SeedFailure if there is no way to take part."""
        seed = read_answer(contact.response, self._membership.mesh_id)
        self._last_seed = contact.endpoint
        hosts = self._hosts(seed.address)[::-1]  # no peer uses the current address yet, so try the routed one first
        outbound: tuple[str, ...] = ()
        if self._policy.outbound_only:
            reason = FORCED
        elif contact.over_tcp:
            reason = self._silence(contact.endpoint)
        elif not contact.response.dials_back or (_is_own(seed.address) and _is_own(contact.endpoint)):
            reason = ""
        elif outbound := await blocked_ports(_host_ports(seed.channels)):
            reason = f"this node cannot connect to {seed.name} on {', '.join(outbound)}"
            if len(outbound) == len(seed.channels) and seed.address != contact.endpoint:
                await self._report_unreachable(contact)
        else:
            host, verdict = await self._check(contact.endpoint, contact.response.mesh_id, hosts)
            hosts = [host]
            reason = _inbound_reason(seed.name, verdict)
        if reason:
            try:
                await self._become_outbound_only(contact.endpoint, reason)
                return
            except OSError as error:
                # A client that can dial every channel needs no inbound connections.
                if contact.over_tcp or outbound or self._membership.me.role != "client":
                    failure = f"TCP {contact.endpoint} cannot relay for it ({protocol.describe_failure(error)})"
                    raise SeedFailure(
                        f"{reason}, and {failure}; allow either path in the firewall", final=False
                    ) from None
        await self._become_direct(hosts[0])

    async def _report_unreachable(self, contact: SeedContact) -> None:
        """Let the seed correct its address. Raises SeedFailure if it did, so that the join starts over."""
        mesh_id = contact.response.mesh_id
        verdict = await self._dial_back.check(contact.endpoint, mesh_id, self.direct.address, (), is_unreachable=True)
        if verdict is not None and verdict.moved:
            raise SeedFailure("the seed is changing its advertised address", final=False)

    # Following the network.

    async def run(self) -> None:
        """Repeat the check periodically, when the route to the mesh changes, and when peers cannot reach this node."""
        if self._policy.outbound_only:
            async with self._switching:
                self._uplink.start()
            return
        if is_loopback(self.direct.host) and not (self._policy.may_move or self.reason):
            return
        loop = asyncio.get_running_loop()
        route, refuted, was_isolated = self._route(), self._refuted(), False
        interval_s = 2 * RECHECK_S if self.reason else RECHECK_MAX_S
        checked_at = loop.time()
        while True:
            await asyncio.sleep(POLL_S)
            self._leave_loopback()
            is_isolated = self._membership.statistics()["live"] == 1
            is_new_route = route != (route := self._route())
            self._has_moved |= is_new_route
            if is_new_route or (is_isolated and not was_isolated):
                interval_s, checked_at = RECHECK_S / 2, -math.inf
            elif refuted != (refuted := self._refuted()) or is_isolated:
                interval_s = min(interval_s, ISOLATED_S)
            if self._has_lost_gossip:
                interval_s = min(interval_s, ISOLATED_S)
            was_isolated = is_isolated
            if loop.time() >= checked_at + interval_s:
                await (self._try_direct() if self.reason else self._confirm_direct())
                interval_s, checked_at = backoff_delay(interval_s, RECHECK_MAX_S), loop.time()

    async def watch_gossip(self, vacate: Callable[[float], Awaitable[None]]) -> None:
        """Move to a relay when gossip is blocked. `vacate(timeout_s)` asks this node's own members to move."""
        delay_s = POLL_S
        while True:
            await asyncio.sleep(delay_s * chance.uniform(0.5, 1.0))  # blocked nodes must not choose each other forever
            if not self._is_gossip_blocked():
                self.gossip_problem = ""
                delay_s = POLL_S
                continue
            if not self.gossip_problem:
                advice = f"allow {self._dial_back.gossip} to and from {self.direct.address}"
                if is_loopback(self.direct.host):
                    advice = "this member listens on loopback only, and needs a relay unless you set bind to 0.0.0.0"
                self.gossip_problem = (
                    f"members respond over their channels, but not to {self._dial_back.gossip} gossip, so events and "
                    f"queries are lost; {advice}"
                )
                log.warning(self.gossip_problem)
            with suppress(OSError):
                await self._bypass_gossip(vacate)
            delay_s = backoff_delay(delay_s, ISOLATED_S)

    def _is_gossip_blocked(self) -> bool:
        if self.reason or self._membership.channel_only_acks < BLOCKED_AFTER_ACKS:
            return False
        if not self._witnesses("alive"):
            self._membership.channel_only_acks = 0  # the others use this node as their relay, or will
            return False
        return True

    async def _bypass_gossip(self, vacate: Callable[[float], Awaitable[None]]) -> None:
        """Become outbound-only, unless gossip recovers or members depend on this node. Raises OSError."""
        me = self._membership.me
        witnesses = set(self._witnesses("alive"))
        peers = [one for one in self._membership.members() if one.address in witnesses and one.state == "alive"]
        if me.role == "node" and len(peers) == 1 and me.started < peers[0].started:
            await asyncio.sleep(DEFER_S)
        endpoint = await self._uplink.find_relay(self._witnesses("alive")[:MAX_CANDIDATES])
        if await self._consult([endpoint]) == "" or not self._is_gossip_blocked():
            return
        self._relay.is_available = False
        try:
            await vacate(VACATE_S)  # relays forward to each other by gossip, so its members are cut off too
            if not self._relay.attached():
                reason = f"{self._dial_back.gossip} gossip between {self.direct.address} and {endpoint} is blocked"
                if is_loopback(self.direct.host):
                    reason = self._silence(endpoint)
                await self._become_outbound_only(endpoint, reason)
                self._has_lost_gossip = True
        finally:
            self._relay.is_available = True

    def _leave_loopback(self) -> None:
        """Advertise this machine's first address, if the node started before there was one."""
        if self._policy.may_move and self._policy.default_host is not None and is_loopback(self.direct.host):
            self._move(self._routed_host() or self._policy.default_host())

    def _refuted(self) -> int:
        return int(self._membership.statistics()["refuted"])

    def _route(self) -> tuple[bool, str | None]:
        """Return whether this machine still has its address, and the address that now routes to the mesh."""
        if not self._policy.may_move:
            return True, None
        return is_own_ip(self.direct.host), self._routed_host()

    async def _try_direct(self) -> None:
        """Stop using the relay if it and this node can dial each other."""
        relay, endpoint = self._membership.record(self._uplink.relay), self._uplink.endpoint
        if relay is None:
            return
        host, verdict = await self._check(
            endpoint, self._membership.mesh_id or "", self._hosts(relay.address, endpoint)
        )
        if verdict is not None and not verdict.blocked and not await blocked_ports(_host_ports(relay.channels)):
            log.info("peers can reach this node again", host=host)
            await self._become_direct(host)

    async def _confirm_direct(self) -> None:
        """Keep an address that a member can dial, or else find a relay."""
        known = [*self._witnesses("alive"), *self._witnesses("suspect"), *self._witnesses("dead")]
        seeds = [seed for seed in self._policy.seeds if not _is_own(seed)]
        witnesses = [*known[:MAX_WITNESSES], *seeds[:MAX_WITNESSES]]
        reason = await self._consult(witnesses)
        if reason is None and self._policy.may_move and not is_own_ip(self.direct.host):
            self._move(self._hosts(*witnesses)[0])  # unconfirmed, but the present address is certainly wrong
        # Pings over TCP keep members alive while gossip is lost. Unless this node has moved, `watch_gossip` decides.
        is_their_fault = reason is None and bool(self._witnesses("alive")) and not self._has_moved
        if reason == "" or not witnesses or self._relay.attached() or is_their_fault:
            return
        with suppress(OSError):
            endpoint = await self._uplink.find_relay()
            # Ask again, because the first check may have overlapped the end of an outage.
            if (reason := await self._consult([endpoint])) != "" and not self._relay.attached():
                await self._become_outbound_only(endpoint, reason or self._silence(endpoint))

    async def _consult(self, witnesses: Sequence[str]) -> str | None:
        """Ask members to dial this node. Return "" on success, the reason on failure, or None if none responds."""
        reason = None
        for endpoint in dict.fromkeys(witnesses):
            host, verdict = await self._check(endpoint, self._membership.mesh_id or "", self._hosts(endpoint))
            if verdict is not None and not (reason := _inbound_reason(endpoint, verdict)):
                self._move(host)
                break
        return reason

    def _witnesses(self, state: str) -> list[str]:
        """Return the addresses of dialable members in this state, shuffled.

        Members on this machine are excluded, because they cannot show that other hosts can reach it.
        """
        addresses = [
            member.address
            for member in self._membership.members()
            if member.state == state and member.role == "node" and not member.outbound_only
            if member.address != self.direct.address and not _is_own(member.address)
        ]
        chance.shuffle(addresses)
        return addresses

    # Shared steps.

    def _hosts(self, *peers: str) -> list[str]:
        """Return the hosts that this node could advertise: the current one, then the one that routes to these peers."""
        current = self.direct.host
        if not self._policy.may_move:
            return [current]
        kept = [current] if is_own_ip(current) else []
        return list(dict.fromkeys([*kept, *filter(None, [self._routed_host(*peers)])])) or [current]

    def _routed_host(self, *peers: str) -> str | None:
        """Return the local address that routes to the peers, to the last seed, or else to the internet."""
        hosts = map(source_host, [*peers, self._last_seed, ANY_HOST])
        return next((host for host in hosts if host is not None and not is_loopback(host)), None)

    def _silence(self, endpoint: str) -> str:
        if is_loopback(self.direct.host) and not _is_own(endpoint):
            return f"this node listens on {self.direct.host} only"
        return f"{self._dial_back.gossip} {endpoint} does not respond to gossip"

    async def _check(self, endpoint: str, mesh_id: str, hosts: Sequence[str]) -> tuple[str, Verdict | None]:
        """Return the first host that the member can dial and its verdict. If there is none, use the first host."""
        first: Verdict | None = None
        for host in hosts:
            direct = self.direct.at(host)
            verdict = await self._dial_back.check(endpoint, mesh_id, direct.address, direct.ports.values())
            if verdict is None:
                break
            if not verdict.blocked:
                self._has_moved = False
                return host, verdict
            first = first or verdict
        return hosts[0], first

    def _move(self, host: str) -> None:
        if host != self.direct.host and not self.reason:
            log.warning("this machine's address changed", was=self.direct.address, host=host)
            self.direct = self.direct.at(host)
            self._membership.advertise(*self.direct, outbound_only=False)

    async def _become_direct(self, host: str) -> None:
        async with self._switching:
            await self._uplink.stop()
            self.direct, self.reason = self.direct.at(host), ""
            self._has_lost_gossip = False
            self._membership.advertise(*self.direct, outbound_only=False)

    async def _become_outbound_only(self, endpoint: str, reason: str) -> None:
        async with self._switching:
            # Two nodes that each took the other as their relay would both be unreachable.
            self._relay.is_available = False
            try:
                await self._uplink.attach(endpoint)
            finally:
                self._relay.is_available = True
            self.reason = reason
        is_expected = reason == FORCED or self._membership.me.role == "client"
        report = log.info if is_expected else log.warning
        report("this node is outbound-only", relay=endpoint, reason=reason)


def _host_ports(channels: Mapping[ChannelName, str]) -> list[str]:
    return [endpoint.removeprefix("tcp://") for endpoint in channels.values()]


def _is_own(address: str) -> bool:
    return is_own_ip(split_address(address)[0])


def _inbound_reason(member: str, verdict: Verdict | None) -> str:
    return (
        f"{member} cannot connect to this node on {', '.join(verdict.blocked)}" if verdict and verdict.blocked else ""
    )
