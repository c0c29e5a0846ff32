"""The dial-back check: a node asks a member whether it can be reached at an address.

    node                                              member
      DialBackRequest(address, ports), repeated ────>   connects to each channel
                                                   <─   DialBackReport, to the address under test
                                                   <─   DialBackReport, to the source of the request

Only the first report proves that the address leads to this node, and not to another host with the same private address.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

import msgspec

from meshnode.cluster.membership.messages import DialBackReport, DialBackRequest, encode
from meshnode.cluster.membership.udp_transport import Envelope, GossipTransport, SocketAddress
from meshnode.cluster.relay import protocol
from meshnode.core.addresses import join_address, split_address
from meshnode.errors import ConfigError

RESEND_S, MAX_SENDS = 0.25, 16
#: Reports that arrive only at the source before the address counts as blocked; one datagram may simply be lost.
MAX_INDIRECT_REPORTS = 4
MAX_CHECKS = 64
_REMEMBERED_S = RESEND_S * MAX_SENDS


class Verdict(NamedTuple):
    """The result of a check. `blocked` lists what the member could not reach, such as "TCP host:7701".

    moved: the member has corrected its own address, as requested.
    """

    blocked: tuple[str, ...]
    moved: bool = False


async def blocked_ports(addresses: Sequence[str]) -> tuple[str, ...]:
    """Return those of the "host:port" addresses that accept no connection, as "TCP host:port"."""
    accepted = await asyncio.gather(*map(_accepts, addresses))
    return tuple(f"TCP {address}" for address, accepts in zip(addresses, accepted, strict=True) if not accepts)


async def _accepts(address: str) -> bool:
    try:
        (await protocol.connect(address)).close()
    except OSError:
        return False
    return True


class DialBack:
    """Both sides of the check. `gossip` is "UDP" or "TCP".

    `correct_address(source)` is called if the node at `source` cannot reach this one's advertised address, and returns
    whether it changed that.
    """

    def __init__(
        self, carrier: GossipTransport, envelope: Envelope, gossip: str, correct_address: Callable[[str], bool]
    ) -> None:
        self._carrier = carrier
        self._envelope = envelope
        self.gossip = gossip
        self._correct_address = correct_address
        self._reports: dict[bytes, asyncio.Queue[DialBackReport]] = {}  # for this node's requests, by nonce
        self._checks: dict[bytes, asyncio.Task[DialBackReport]] = {}  # for other nodes' requests, by nonce

    async def close(self) -> None:
        """Abandon the checks in progress."""
        for task in self._checks.values():
            task.cancel()
        await asyncio.gather(*self._checks.values(), return_exceptions=True)

    async def check(
        self, member: str, mesh_id: str, address: str, ports: Iterable[int], *, is_unreachable: bool = False
    ) -> Verdict | None:
        """Ask the member at "host:port" to dial this node. Returns None if it does not respond.

        is_unreachable: tell the member that its own advertised address cannot be reached from here.
        """
        try:
            targets = await self._carrier.resolve(member)
        except OSError, ConfigError:
            return None
        request = DialBackRequest(secrets.token_bytes(16), mesh_id, address, tuple(ports), is_unreachable)
        self._reports[request.nonce] = asyncio.Queue(2 * MAX_SENDS)
        try:
            return await self._await_verdict(request, targets)
        finally:
            del self._reports[request.nonce]

    async def _await_verdict(self, request: DialBackRequest, targets: list[SocketAddress]) -> Verdict | None:
        reports, indirect = self._reports[request.nonce], 0
        host = split_address(request.address)[0]
        for _ in range(MAX_SENDS):
            for target in targets:
                self._carrier.send_to(target, self._envelope.seal(encode(request), None))
            with suppress(TimeoutError):
                async with asyncio.timeout(RESEND_S):
                    while True:
                        report = await reports.get()
                        if report.is_direct or report.blocked or report.moved:
                            blocked = tuple(f"TCP {join_address(host, port)}" for port in report.blocked)
                            return Verdict(blocked, report.moved)
                        indirect += 1
            if indirect >= MAX_INDIRECT_REPORTS:
                return Verdict((f"{self.gossip} {request.address}",))
        return None

    def on_report(self, report: DialBackReport) -> None:
        """Deliver a report to the check that awaits it, if any."""
        if (reports := self._reports.get(report.nonce)) is not None and not reports.full():
            reports.put_nowait(report)

    def on_request(self, request: DialBackRequest, source: str) -> None:
        """Start a check, or repeat its report."""
        if request.nonce in self._reports:
            return  # this node's own request
        task = self._checks.get(request.nonce)
        if task is not None:
            self._report(request, source, task)
        elif sum(not one.done() for one in self._checks.values()) < MAX_CHECKS:
            task = self._checks[request.nonce] = asyncio.create_task(self._dial(request, source))
            task.add_done_callback(lambda done: self._report(request, source, done))
            asyncio.get_running_loop().call_later(_REMEMBERED_S, self._checks.pop, request.nonce)

    async def _dial(self, request: DialBackRequest, source: str) -> DialBackReport:
        moved = request.is_unreachable and self._correct_address(source)
        host = request.address.rpartition(":")[0]
        accepted = await asyncio.gather(*(_accepts(f"{host}:{port}") for port in request.ports))
        blocked = tuple(port for port, accepts in zip(request.ports, accepted, strict=True) if not accepts)
        return DialBackReport(request.nonce, blocked, moved)

    def _report(self, request: DialBackRequest, source: str, task: asyncio.Task[DialBackReport]) -> None:
        if task.done() and not task.cancelled():
            report = task.result()
            if not report.blocked:
                direct = msgspec.structs.replace(report, is_direct=True)
                self._carrier.send(request.address, self._envelope.seal(encode(direct), None))
            self._carrier.send(source, self._envelope.seal(encode(report), None, address=source))
