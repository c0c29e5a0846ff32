"""The ZeroMQ wire. Each channel has a bound ROUTER, a connecting ROUTER and its own context (I/O thread).

Design notes:

- Every connection has a unique, unguessable routing id: an `Announcement` in MessagePack. So ids
  cannot be taken over, ROUTER_HANDOVER stays off, a restarted peer never collides with its old connection, and packets
  for an address's previous owner are rejected.
- ROUTER_MANDATORY reports full or missing peers instead of silently dropping messages.
- Socket monitors report connects and disconnects. Nothing is passed to ZeroMQ for a disconnected peer, and a lost
  connection's queue is discarded. The layer above reconnects on demand.
- A disconnect is reported on another socket than the packets before it, which may be a closing peer's last responses.
  So its queued packets are read first.
- ROUTER cannot close an inbound connection, so we shut down its TCP socket.
- ZMTP heartbeats must stay off; see `channels.heartbeats`. TCP keepalive holds NAT mappings while the loop is blocked.
"""

from __future__ import annotations

import asyncio
import secrets
import struct
from collections import deque
from collections.abc import Hashable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, TypeAlias

import msgspec
import zmq
from zmq.backend import Socket

from channels import forks
from channels.envelope import VERSION
from channels.errors import AddressInUse, ChannelError
from channels.heartbeats import HEARTBEAT_BYTES, PACKET_COST, Heartbeats, credit_in
from channels.security import Security, ZapHandler
from channels.socket import LoopSocket, receive
from channels.spec import ChannelSpec, Limits, Timing
from channels.tcp_state import shut_down_inbound
from channels.thread_priority import is_io_thread, lower_priority, set_time_slice, threads
from channels.tunnel import TunnelEntrance, Tunnels
from channels.wire import Path, Receiver, Sent

CLOSE_LINGER_MS = 200
#: A new I/O thread has usually set its name by this time.
PRIORITIZE_AFTER_S = 0.1
#: Frames up to this size are copied, because a zero-copy send wakes a pyzmq thread that competes for the GIL.
COPY_BELOW = 128 * 1024
#: The length of each connection's receive queue, which must not fill up (`channels.heartbeats`).
RECEIVE_PACKETS = 16384
_MAX_KEEPALIVE_S = 32767  # Linux's limit
_NOBLOCK = int(zmq.NOBLOCK)
_MORE = int(zmq.NOBLOCK | zmq.SNDMORE)
send = Socket.send  # as `channels.socket.receive`
_Frames: TypeAlias = tuple[bytes, Any, memoryview | None]  # link, packet, body
_EVENT = struct.Struct("=hi")
_HANDSHAKE_FAILED = (
    zmq.EVENT_HANDSHAKE_FAILED_AUTH | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
)
_OUT_EVENTS = zmq.EVENT_CONNECTED | zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED | _HANDSHAKE_FAILED
_IN_EVENTS = zmq.EVENT_DISCONNECTED | _HANDSHAKE_FAILED


class Announcement(msgspec.Struct, array_like=True, frozen=True):
    """A connection's routing id: the source node, the target node and a nonce that makes it unique."""

    version: int
    node_id: str
    target: str
    nonce: bytes
    heartbeats: bool = False


class ZmqWire:
    """Implements `Wire`. Set `receiver` before yielding to the event loop."""

    def __init__(
        self,
        node_id: str,
        spec: ChannelSpec,
        address: str,
        *,
        limits: Limits,
        timing: Timing,
        security: Security | None = None,
        tunnels: Tunnels | None = None,
    ) -> None:
        """Bind `address` ("tcp://host:port", port 0 for a free one). Raises AddressInUse."""
        self.node_id = node_id
        self._spec = spec
        self._limits = limits
        self._security = security
        self._tunnels = tunnels
        self._tunneled: dict[bytes, asyncio.Task[None]] = {}  # by link, while the tunnel is open
        self._loop = asyncio.get_running_loop()
        others = threads()
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context(io_threads=1)
        self._guard = ZapHandler(self._context, self._loop, security) if security else None
        self._inbound: dict[bytes, Path] = {}
        self._by_source: dict[int, Path] = {}
        self._outbound: dict[bytes, Path] = {}
        self._by_address: dict[str, Path] = {}
        self._count = 0
        self._finished: deque[_Frames] = deque()  # packets read early by `_finish_reading`
        self._heartbeats = Heartbeats(spec, timing.heartbeat_s, self._paths, self._send_heartbeat, self._fail)
        self._loops: list[LoopSocket] = []
        self._sockets: list[zmq.Socket[bytes]] = []
        self._monitors: list[zmq.Socket[bytes]] = []
        try:
            self._bound = self._router(timing)
            self._connecting = self._router(timing)
            self._bind(address)
        except BaseException:
            if self._guard is not None:
                self._guard.close()  # uvloop crashes if it keeps watching a closed socket
            self._context.destroy(linger=0)
            raise
        self._threads = threads() - others
        self._prioritizing = self._loop.call_later(PRIORITIZE_AFTER_S, self._prioritize)
        self._bound_loop = self._drive(self._bound, self._receive_bound)
        self._connecting_loop = self._drive(self._connecting, self._receive_connecting)
        if spec.share >= 1.0 and not spec.slice_s:  # urgent channels skip fair scheduling
            self._bound_loop.pair_with(self._connecting_loop)

    @property
    def receiver(self) -> Receiver:
        """The receiver of this wire's packets and link events."""
        return self._receiver

    @receiver.setter
    def receiver(self, receiver: Receiver) -> None:
        self._receiver = receiver
        self._on_packet = receiver.on_packet
        for loop_socket in (self._bound_loop, self._connecting_loop):
            loop_socket.drained = loop_socket.drained_one = receiver.on_drained
            if self._spec.share >= 1.0:  # a throttled socket may skip the next iteration
                loop_socket.drained_one = partial(receiver.on_drained, True)

    def _prioritize(self) -> None:
        found = [thread for thread in self._threads if is_io_thread(thread)]
        if not found and self._threads:  # on a busy machine the thread may not be named yet
            self._prioritizing = self._loop.call_later(PRIORITIZE_AFTER_S, self._prioritize)
        for thread in found:
            if self._spec.slice_s:
                set_time_slice(thread, self._spec.slice_s)
            if self._spec.nice:
                lower_priority(thread, self._spec.nice)

    def _router(self, timing: Timing) -> zmq.Socket[bytes]:
        socket = self._context.socket(zmq.ROUTER)
        self._sockets.append(socket)
        probe_s = min(_MAX_KEEPALIVE_S // 3, max(1, round(timing.heartbeat_s / 2)))
        spec = self._spec
        largest = max(spec.packet_bytes, max(spec.chunk_from, spec.chunk_bytes) if spec.chunk_from else spec.body_bytes)
        frame_bytes = largest * 2 + 65536
        for option, value in (
            (zmq.ROUTER_MANDATORY, 1),
            (zmq.IPV6, 1),
            (zmq.LINGER, 0),
            (zmq.MAXMSGSIZE, frame_bytes),
            (zmq.SNDHWM, self._spec.wire_packets),
            (zmq.RCVHWM, RECEIVE_PACKETS),
            (zmq.TCP_MAXRT, int(timing.heartbeat_s * 3000)),
            (zmq.TCP_KEEPALIVE, 1),
            (zmq.TCP_KEEPALIVE_IDLE, 3 * probe_s),
            (zmq.TCP_KEEPALIVE_INTVL, probe_s),
            (zmq.TCP_KEEPALIVE_CNT, 3),
            (zmq.HANDSHAKE_IVL, int(timing.handshake_s * 1000)),
            (zmq.RECONNECT_IVL, 50),
            (zmq.RECONNECT_IVL_MAX, 1000),
            (zmq.BACKLOG, 1024),
        ):
            socket.setsockopt(option, value)
        return socket

    def _bind(self, address: str) -> None:
        if self._security is not None:
            self._bound.setsockopt(zmq.CURVE_SERVER, 1)
            # Without these options, a context whose ZAP handler has closed would accept everyone.
            self._bound.setsockopt(zmq.ZAP_DOMAIN, b"meshnode")
            self._bound.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)
            self._bound.setsockopt(zmq.CURVE_SECRETKEY, self._security.secret_key)
        try:
            self._bound.bind(address)
        except zmq.ZMQError as error:
            if error.errno == zmq.EADDRINUSE:
                raise AddressInUse(
                    f"{address} ({self._spec.name}) is in use by another process; stop it or choose another port"
                ) from None
            raise ChannelError(f"cannot listen on {address} ({self._spec.name}): {error.strerror}") from None
        # Keep the configured host with the actual port; ZeroMQ reports 127.0.0.1 as [::ffff:127.0.0.1].
        port = self._bound.getsockopt_string(zmq.LAST_ENDPOINT).rpartition(":")[2]
        self.address = f"{address.rpartition(':')[0]}:{port}"
        self._bound_key = forks.bound_to(_host_and_port(self._bound.getsockopt_string(zmq.LAST_ENDPOINT)))
        forks.claim(self, ZmqWire._fork_keys)

    def _fork_keys(self) -> Iterator[Hashable]:
        if not self._bound.closed:
            yield self._bound_key
            for address, path in self._by_address.items():
                host, port = _host_and_port(address)
                yield forks.connected_to((host, port))
                yield forks.connected_to((path.source, port))  # in case the host is a name

    def _drive(self, socket: zmq.Socket[bytes], take: Any) -> LoopSocket:
        monitor = socket.get_monitor_socket(_OUT_EVENTS if socket is self._connecting else _IN_EVENTS)
        self._monitors.append(monitor)
        event = self._on_out_event if socket is self._connecting else self._on_in_event
        self._loops.append(LoopSocket(monitor, self._loop, lambda head: event(monitor, head), _noop))
        spec = self._spec
        loop_socket = LoopSocket(
            socket,
            self._loop,
            take,
            _noop,  # until there is a receiver
            budget=spec.drain,
            budget_s=spec.drain_s,
            share=spec.share,
            urgent=spec.slice_s > 0,
        )
        self._loops.append(loop_socket)
        return loop_socket

    # Sending

    def connect(self, peer: str, address: str, key: bytes | None) -> Path:
        """Start connecting. The channel queues packets until `on_up`."""
        if self._security is not None and not key:
            raise ChannelError(f"{peer} has no public key; a secured channel cannot connect to it")
        self._count += 1
        link = b"L%d" % self._count
        path = Path(peer, link, outbound=True, address=address, opened_at=self._loop.time())
        if self._tunnels is not None and self._tunnels.is_needed(peer):
            address = path.address = self._open_tunnel(self._tunnels, path)
        other = self._by_address.get(address)
        if other is not None:
            # A new node id at the same address means that the previous node has exited.
            self._fail(other, f"{address} now belongs to {peer}")
        announcement = Announcement(VERSION, self.node_id, peer, secrets.token_bytes(8), heartbeats=True)
        socket = self._connecting
        socket.setsockopt(zmq.ROUTING_ID, msgspec.msgpack.encode(announcement))
        # Our local id for this connection. Set raw, because not all pyzmq versions have a typed option.
        socket.setsockopt(zmq.CONNECT_ROUTING_ID, link)
        if self._security is not None and key:
            socket.setsockopt(zmq.CURVE_SERVERKEY, key)
            socket.setsockopt(zmq.CURVE_PUBLICKEY, self._security.public_key)
            socket.setsockopt(zmq.CURVE_SECRETKEY, self._security.secret_key)
            self._security.send_introduction(peer)
        try:
            socket.connect(address)
        except zmq.ZMQError as error:
            raise ChannelError(f"cannot connect to {address}: {error.strerror}") from None
        self._outbound[link] = self._by_address[address] = path
        return path

    def _open_tunnel(self, tunnels: Tunnels, path: Path) -> str:
        """Return the local address of a new tunnel to the path's peer."""
        try:
            entrance = TunnelEntrance(partial(tunnels.dial, path.peer, self._spec.name), partial(self._fail, path))
        except OSError as error:
            raise ChannelError(f"cannot open a tunnel: {error.strerror}") from None
        path.persistent = tunnels.is_persistent(path.peer)
        self._tunneled[path.link] = entrance.task
        entrance.task.add_done_callback(lambda _: self._tunneled.pop(path.link))
        return entrance.address

    def _paths(self) -> list[Path]:
        return [*self._outbound.values(), *self._inbound.values()]

    def _fail(self, path: Path, why: str) -> None:
        """Close a path and report it, unless it is closed already."""
        if (self._outbound if path.outbound else self._inbound).get(path.link) is path and not self._connecting.closed:
            self.disconnect(path)
            self.receiver.on_down(path, why)

    def send(self, path: Path, frame: bytes, body: bytes | memoryview | None = None) -> Sent:
        """Hand one packet to ZeroMQ."""
        if path.credit <= 0:
            return "full"
        if path.outbound:
            socket, self._connecting_loop.has_sent = self._connecting, True
        else:
            socket, self._bound_loop.has_sent = self._bound, True
        try:
            send(socket, path.link, _MORE)
        except zmq.Again:
            # Reading the events makes ZeroMQ recheck the queue's free space.
            socket.getsockopt(zmq.EVENTS)
            try:
                send(socket, path.link, _MORE)
            except zmq.Again:
                return "full"
            except zmq.ZMQError:
                return "gone"
        except zmq.ZMQError:
            return "gone"
        if body is None:
            send(socket, frame, _NOBLOCK)
        else:
            send(socket, frame, _MORE)
            if len(body) <= COPY_BELOW:
                send(socket, body, _NOBLOCK)
            else:
                send(socket, body, _NOBLOCK, False)
        path.credit -= len(frame) + PACKET_COST
        return "sent"

    def _send_heartbeat(self, path: Path, frame: bytes) -> bool:
        credit, path.credit = path.credit, 1  # it is free, or two peers without credit would wait for each other
        sent = self.send(path, frame)
        path.credit = credit
        self._loop.call_soon(self.flushed)
        return sent == "sent"

    def flushed(self) -> None:
        """Poll for input on the sockets that have just sent."""
        if self._connecting_loop.has_sent:
            self._connecting_loop.check()
        if self._bound_loop.has_sent:
            self._bound_loop.check()

    def disconnect(self, path: Path) -> None:
        """Close a path; ZeroMQ drops what it had not sent."""
        path.up = False
        if path.outbound:
            if self._outbound.pop(path.link, None) is not None:
                if self._by_address.get(path.address) is path:
                    del self._by_address[path.address]
                self._finish_reading()
                with suppress(zmq.ZMQError):  # ZeroMQ may have disconnected already
                    self._connecting.disconnect(path.address)
                if (tunnel := self._tunneled.get(path.link)) is not None:
                    tunnel.cancel()
        elif self._inbound.pop(path.link, None) is not None and self._by_source.get(path.source) is path:
            del self._by_source[path.source]
            shut_down_inbound(path.source, self.address)

    # Receiving

    # Receive packets as zmq.Frame: its `more` flag is cheaper than querying the socket. The frame is used directly as a
    # buffer, because creating a memoryview costs as much as decoding a small packet.

    def _receive_connecting(self, link: bytes) -> None:
        socket = self._connecting
        message: Any = receive(socket, _NOBLOCK, False)
        body = self._body(socket) if message.more else None
        if self._finished:
            self._deliver_prefetched()
        path = self._outbound.get(link)
        if path is not None:
            self._take(path, message, body)

    def _take(self, path: Path, message: Any, body: memoryview | None) -> None:
        """Handle a heartbeat, or deliver a packet and return its credit."""
        path.silent_intervals = 0
        size = len(message)
        if size == HEARTBEAT_BYTES and (credit := credit_in(message.bytes)) is not None:
            self._heartbeats.received(path, credit)
            return
        path.consumed += size + PACKET_COST
        if path.consumed >= self._heartbeats.return_bytes:
            self._heartbeats.send(path)
        self._on_packet(path, message, body)

    def _finish_reading(self) -> None:
        """Finish reading a packet whose first frame ZeroMQ may have prefetched during a poll.

        ZeroMQ aborts the process ("!_more") if the connection closes before the second frame is read.
        """
        socket = self._connecting
        with suppress(zmq.Again):
            link = receive(socket, _NOBLOCK)
            message: Any = receive(socket, _NOBLOCK, False)
            self._finished.append((link, message, self._body(socket) if message.more else None))
            self._loop.call_soon(self._deliver_prefetched)

    def _deliver_prefetched(self) -> None:
        while self._finished and not self._connecting.closed:
            link, message, body = self._finished.popleft()
            path = self._outbound.get(link)
            if path is not None:
                self._take(path, message, body)

    def _receive_bound(self, link: bytes) -> None:
        socket = self._bound
        path = self._inbound.get(link)
        if path is None:
            self._receive_first(link)
            return
        message: Any = receive(socket, _NOBLOCK, False)
        self._take(path, message, self._body(socket) if message.more else None)

    def _body(self, socket: zmq.Socket[bytes]) -> memoryview | None:
        """Return the second frame without copying, or None if the packet has too many frames."""
        message: zmq.Frame = receive(socket, _NOBLOCK, False)
        frames, more = 2, message.more
        while more:
            more = receive(socket, _NOBLOCK, False).more
            frames += 1
        if frames > self._limits.frames:
            self.receiver.on_garbage("frames")
            return None
        return message.buffer

    def _receive_first(self, link: bytes) -> None:
        """Handle the first packet of an inbound connection: identify the peer or close the connection."""
        socket = self._bound
        if not socket.getsockopt(zmq.RCVMORE):
            self.receiver.on_garbage("frames")
            return
        message: Any = socket.recv(zmq.NOBLOCK, copy=False)
        body = self._body(socket) if message.more else None
        if credit_in(message.bytes) is not None:
            return  # left over from a connection that we have closed
        try:
            source = int(message.get(zmq.SRCFD))
        except zmq.ZMQError:
            # ZeroMQ mistakes some garbage for ZMTP 1 messages, which have no metadata.
            self.receiver.on_garbage("stranger")
            return
        announced = self._identify(link, message)
        if isinstance(announced, str):
            self.receiver.on_garbage(announced)
            shut_down_inbound(source, self.address)
            return
        self._process_disconnects()
        peer = announced.node_id
        path = Path(peer, link, outbound=False, address="", opened_at=self._loop.time())
        path.source = source
        path.persistent = self._tunnels is not None and self._tunnels.is_persistent(peer)
        self._inbound[link] = self._by_source[source] = path
        self._heartbeats.start()
        if announced.heartbeats:
            self._heartbeats.received(path, 0)
            self._heartbeats.send(path)
        self.receiver.on_up(path)
        if path.up:
            self._take(path, message, body)

    def _process_disconnects(self) -> None:
        """Process pending disconnect events, so that none is attributed to a new connection reusing the descriptor."""
        monitor = self._monitors[0]
        with suppress(zmq.Again):
            while True:
                self._on_in_event(monitor, receive(monitor, _NOBLOCK), may_read=False)

    def _identify(self, link: bytes, message: zmq.Frame) -> Announcement | str:
        """Return a connection's announcement, or the reason to reject it."""
        try:
            announced = msgspec.msgpack.decode(link, type=Announcement)
        except msgspec.DecodeError, UnicodeDecodeError:
            return "stranger"
        if announced.version != VERSION:
            return "version"
        if announced.target != self.node_id:
            return "wrong_peer"
        if self._security is not None:
            if str(message.get("User-Id")) != announced.node_id:
                return "impostor"
            if not self._security.belongs(announced.node_id):
                return "expelled"
        if len(self._inbound) >= self._limits.peers:
            return "peers"
        return announced

    # Monitors

    def _on_out_event(self, monitor: zmq.Socket[bytes], head: bytes) -> None:
        event, value = _EVENT.unpack(head)
        path = self._by_address.get(monitor.recv(zmq.NOBLOCK).decode())
        if path is None or (path.up and path.source < 0):  # ZeroMQ reconnects while we read the last packets
            return
        if event == zmq.EVENT_CONNECTED:
            path.source = value
        elif event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
            path.up = True
            self._heartbeats.start()
            self.receiver.on_up(path)
        elif event & _HANDSHAKE_FAILED:
            self._on_failed_handshake(path, event)
        elif path.up and value == path.source:
            # The descriptor check ignores late events from an earlier connection to the same address.
            path.source = -1
            self._read_last_packets(path)

    def _on_failed_handshake(self, path: Path, event: int) -> None:
        why = "it rejected our key" if self._security else "it does not speak our protocol"
        if path.link in self._tunneled:
            self._fail(path, f"{why}, or its tunnel closed")
        elif self._security and event == zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL and not path.up:
            # A restarted peer has a new key. If the channel learns it before this report, no request fails.
            self.disconnect(path)
            self._loop.call_later(self._security.key_wait_s, self._report_down, path, f"{why}, or has just restarted")
        else:
            self._fail(path, why)

    def _report_down(self, path: Path, why: str) -> None:
        if not self._connecting.closed:
            self.receiver.on_down(path, why)

    def _on_in_event(self, monitor: zmq.Socket[bytes], head: bytes, *, may_read: bool = True) -> None:
        event, value = _EVENT.unpack(head)
        monitor.recv(zmq.NOBLOCK)
        if event & _HANDSHAKE_FAILED:
            self.receiver.on_garbage("handshake")
            return
        path = self._by_source.pop(value, None)
        if path is not None and may_read:
            self._read_last_packets(path)
        elif path is not None:
            self._fail(path, "the connection was lost")

    def _read_last_packets(self, path: Path) -> None:
        """Read a lost path's queued packets, a batch in each loop iteration, and then report the loss."""
        socket = self._connecting_loop if path.outbound else self._bound_loop
        path.silent_intervals = 1  # until its next packet
        if socket.read_now(self._spec.wire_packets) and not path.silent_intervals:
            self._loop.call_soon(self._read_last_packets, path)
        else:
            self._fail(path, "the connection was lost")

    def close(self) -> None:
        """Close all sockets, lingering briefly to send queued packets."""
        self._prioritizing.cancel()
        self._heartbeats.close()
        for loop_socket in self._loops:
            loop_socket.close()
        for socket in self._sockets:
            socket.disable_monitor()
            socket.close(linger=CLOSE_LINGER_MS)
        for monitor in self._monitors:
            monitor.close(linger=0)
        if self._guard is not None:
            self._guard.close()
        # Terminating waits for the I/O thread, so it must not happen on the loop.
        terminating = self._loop.run_in_executor(None, self._context.term)
        self.terminated = self._loop.create_task(self._close_tunnels(terminating))

    async def _close_tunnels(self, terminating: asyncio.Future[None]) -> None:
        await terminating
        if self._tunneled:
            _, pending = await asyncio.wait(self._tunneled.values(), timeout=CLOSE_LINGER_MS / 1000)
            for tunnel in pending:
                tunnel.cancel()
            await asyncio.gather(*pending, return_exceptions=True)


def _host_and_port(address: str) -> tuple[str, str]:
    host, _, port = address.removeprefix("tcp://").rpartition(":")
    return host, port


def _noop() -> None:
    """No-op drain callback for monitor sockets."""
