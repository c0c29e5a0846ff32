"""An outbound-only node's connection to the mesh: finds a relay, keeps a session open, and fails over to another."""

from __future__ import annotations

import asyncio
import secrets
import socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

from channels.rng import chance
from channels.transport import ChannelName
from channels.tunnel import splice
from meshnode.cluster.membership.join import read_answer
from meshnode.cluster.membership.messages import JoinRejection, JoinRequest, JoinResponse
from meshnode.cluster.membership.seed_outcomes import SeedFailure
from meshnode.cluster.membership.service import Membership
from meshnode.cluster.membership.udp_transport import Envelope
from meshnode.cluster.relay import protocol
from meshnode.cluster.relay.protocol import Accept, Attach, Open
from meshnode.cluster.relay.routes import Route, handle_for
from meshnode.cluster.relay.server import DIAL_BACK_TIMEOUT_S
from meshnode.cluster.relay.session import Session
from meshnode.core.backoff import backoff_delay
from meshnode.core.logs import get_logger
from meshnode.core.staggered import first_result

log = get_logger("meshnode.relay")

BACKOFF_S, BACKOFF_MAX_S = 0.1, 4.0
#: Relays that are tried per round, and the head start that each has over the next.
MAX_CANDIDATES, STAGGER_S = 8, 0.1
#: How long an overdue relay may take to respond, on top of twice the time that another one took.
GRACE_S = 0.3
_READ_S = 0.01  # after a stall of this node, for the heartbeats that have arrived meanwhile


class Uplink:
    """Inactive until `attach` or `start`, and active until `stop`, whether or not it has a session.

    receive(source, datagram): delivers a datagram. attached(route): called whenever a session has opened, with this
    node's route. `endpoint` is the "host:port" at which this node last reached a relay, which may be a forwarded port.
    """

    def __init__(
        self,
        membership: Membership,
        envelope: Envelope,
        seeds: Sequence[str],
        local_channels: Mapping[ChannelName, str],
        *,
        receive: Callable[[Route, bytes], None],
        attached: Callable[[Route], None],
    ) -> None:
        self._membership = membership
        self._envelope = envelope
        self._seeds = seeds
        self._local_channels = local_channels
        self._receive = receive
        self._attached = attached
        self._secret = secrets.token_bytes(32)
        self._session: Session | None = None
        self._has_session = asyncio.Event()
        self._maintaining: asyncio.Task[None] | None = None
        self._tunnels: set[asyncio.Task[None]] = set()
        self.handle = handle_for(self._secret)
        self.on_replaced: Callable[[], None] = lambda: None  # another relay has taken the place of a lost one
        self.endpoint = ""
        self.relay = ""  # the relay's node id, while there is a session
        self.problem = ""  # why there is no session

    @property
    def is_active(self) -> bool:
        """Whether this node's traffic goes through a relay."""
        return self._maintaining is not None

    async def attach(self, endpoint: str) -> None:
        """Open a session with the relay at "host:port", and keep one open from then on. Raises OSError."""
        was_active = self.is_active
        await self.stop()
        try:
            session = await self._open_session(endpoint)
        except BaseException:
            if was_active:
                self.start()
            raise
        self._maintaining = asyncio.create_task(self._maintain(session))
        self._attached(Route(self.relay, self.handle))

    def start(self) -> None:
        """Look for a relay in the background, unless already active."""
        self._maintaining = self._maintaining or asyncio.create_task(self._maintain(None))

    async def stop(self) -> None:
        """Close the session and stop reconnecting. Open tunnels stay."""
        maintaining, self._maintaining = self._maintaining, None
        if maintaining is not None:
            maintaining.cancel()
            await asyncio.wait([maintaining])
        self._drop_session()

    async def close(self) -> None:
        """Close the session and all tunnels that the relay asked for."""
        await self.stop()
        for task in self._tunnels:
            task.cancel()
        await asyncio.gather(*self._tunnels, return_exceptions=True)

    def send(self, target: Route, datagram: bytes) -> bool:
        """Send a datagram through the relay. Returns False if it was dropped."""
        return self._session is not None and self._session.send_datagram(target, datagram)

    async def connect(self, target: Route, channel: ChannelName) -> socket.socket:
        """Return a connection that leads to a channel of the member at `target`. Raises OSError."""
        if self._session is None:
            raise ConnectionError("this node is outbound-only and has no relay at the moment")
        request = Open(self._membership.mesh_id or "", target.encode(), channel)
        return await protocol.open_tunnel(self.endpoint, request, self._envelope, timeout_s=DIAL_BACK_TIMEOUT_S + 3)

    async def find_relay(self, candidates: list[str] | None = None) -> str:
        """Return the endpoint of the first member that would accept a session. Raises OSError."""
        if candidates is None:
            candidates = self._candidates()
        reasons: dict[str, str] = {}

        async def attempt(endpoint: str) -> str | None:
            try:
                await self._probe(endpoint)
            except OSError as error:
                reasons[endpoint] = protocol.describe_failure(error)
                return None
            return endpoint

        found = await first_result(candidates, attempt, stagger_s=STAGGER_S)
        if found is None:
            raise ConnectionError("; ".join(f"TCP {one}: {reasons[one]}" for one in candidates) or "no member is known")
        return found

    async def wait_overdue(self) -> None:
        """Wait until this node has a relay that has missed a heartbeat."""
        while await self._has_session.wait():
            session = self._session
            if session is not None:
                await asyncio.sleep(max(0.0, session.overdue_in_s) + _READ_S)
                if self._is_overdue():
                    return

    async def find_replacement(self, *, if_stalled: bool) -> str | None:
        """Return another relay's endpoint if that responds, and the overdue one still does not. Raises OSError.

        if_stalled: also replace a relay whose host accepts connections.
        """
        clock = asyncio.get_running_loop().time
        began = clock()
        record = self._membership.record(self.relay)
        current = {self.endpoint, record.address if record is not None else ""}
        endpoint = await self.find_relay([one for one in self._candidates() if one not in current])
        with suppress(OSError):
            async with asyncio.timeout(GRACE_S + 2 * (clock() - began)):
                if if_stalled:
                    await self._probe(self.endpoint)
                else:
                    (await protocol.connect(self.endpoint)).close()
            return None
        return endpoint if self._is_overdue() else None

    def _is_overdue(self) -> bool:
        return self._session is not None and self._session.overdue_in_s < 0

    async def _probe(self, endpoint: str) -> None:
        """Raise OSError unless the member at "host:port" would accept a session."""
        connection, response = await protocol.call(endpoint, self._join_request(), self._envelope)
        connection.close()
        self._relay_id(response)

    def _candidates(self) -> list[str]:
        """Return the relays to try: the last one, the seeds, then dialable members (live first, laptops last)."""
        me = self._membership.me.node_id
        members = [
            member
            for member in self._membership.members()
            if member.role == "node" and not member.outbound_only and member.node_id != me
        ]
        chance.shuffle(members)
        members.sort(key=lambda member: (member.state != "alive", member.battery or member.batch_job))
        preferred = [*filter(None, [self.endpoint]), *self._seeds]
        return list(dict.fromkeys([*preferred, *(member.address for member in members[:MAX_CANDIDATES])]))

    def _join_request(self) -> JoinRequest:
        me = self._membership.me
        return JoinRequest(secrets.token_bytes(16), me.node_id, me.name, self._membership.mesh_id or "")

    def _relay_id(self, response: protocol.RelayResponse) -> str:
        """Return the node id of a member that has accepted a request. Raises OSError."""
        if not isinstance(response, JoinResponse):
            raise ConnectionError(response.reason if isinstance(response, JoinRejection) else "unexpected response")
        try:
            node_id = read_answer(response, self._membership.mesh_id).node_id
        except SeedFailure as error:
            raise ConnectionError(str(error)) from None
        if node_id == self._membership.me.node_id:
            raise ConnectionError("this node's own address")
        return node_id

    async def _open_session(self, endpoint: str) -> Session:
        request = Attach(self._join_request(), self._secret, secrets.token_bytes(32))
        connection, response = await protocol.call(endpoint, request, self._envelope)
        try:
            self.relay = self._relay_id(response)
        except OSError:
            connection.close()
            raise
        assert isinstance(response, JoinResponse)
        self.endpoint, self.problem = endpoint, ""
        self._session = Session(connection, request.key, self._receive, self._on_dial)
        self._has_session.set()
        if self._membership.mesh_id is not None:
            self._membership.submit_claim(response.alive)  # it may have restarted or moved
        return self._session

    def _drop_session(self) -> None:
        if self._session is not None:
            self._session.close()
        self._session, self.relay = None, ""
        self._has_session.clear()

    async def _maintain(self, session: Session | None) -> None:
        loop, backoff_s = asyncio.get_running_loop(), 0.0
        lost_relay = ""
        while True:
            if session is not None:
                opened_at = loop.time()
                await session.run()
                lost_relay = self.relay
                self._drop_session()
                self.problem = f"the connection to TCP {self.endpoint} was lost"
                log.warning("lost the relay; reconnecting", relay=self.endpoint)
                if loop.time() - opened_at > BACKOFF_MAX_S:
                    backoff_s = 0.0
            await asyncio.sleep(backoff_s * chance.uniform(0.5, 1.0))
            backoff_s = backoff_delay(backoff_s, BACKOFF_MAX_S, minimum=BACKOFF_S)
            try:
                session = await self._open_session(await self.find_relay())
            except OSError as error:
                session, self.problem = None, protocol.describe_failure(error)
            else:
                log.info("connected to a relay", relay=self.endpoint)
                self._attached(Route(self.relay, self.handle))
                if self.relay != lost_relay:
                    self.on_replaced()

    def _on_dial(self, token: bytes, channel: ChannelName) -> None:
        task = asyncio.create_task(self._supply_connection(token, channel))
        self._tunnels.add(task)
        task.add_done_callback(self._tunnels.discard)

    async def _supply_connection(self, token: bytes, channel: ChannelName) -> None:
        with (
            suppress(OSError),  # the relay reports the failure to the caller
            await protocol.open_tunnel(
                self.endpoint, Accept(token), self._envelope, timeout_s=DIAL_BACK_TIMEOUT_S
            ) as far,
            await protocol.connect(self._local_channels[channel]) as near,
        ):
            await splice(near, far)
