"""A connection may close while packets are unread, or half read, since ZeroMQ prefetches a frame when polled."""

import asyncio

import pytest
import zmq

from channels import zmq_wire
from channels.spec import INFERENCE, Limits, Timing
from channels.zmq_wire import ZmqWire
from tests.support.waiting import until


class Receiver:
    """Records paths and packets."""

    def __init__(self):
        self.paths, self.packets = [], []

    def on_up(self, path):
        path.up = True
        self.paths.append(path)

    def on_packet(self, path, frame, body):
        self.packets.append((path.peer, bytes(frame), None if body is None else bytes(body)))

    def on_down(self, path, reason):
        pass

    def on_drained(self):
        pass


def open_wire(name):
    wire = ZmqWire(name, INFERENCE, "tcp://127.0.0.1:0", limits=Limits(), timing=Timing())
    wire.receiver = Receiver()
    return wire


async def test_closing_a_link_mid_packet_loses_only_that_packet():
    servers = [open_wire(name) for name in ("a", "b")]
    client = open_wire("client")
    try:
        for server in servers:
            path = client.connect(server.node_id, server.address, None)
            await until(lambda path=path: path.up, "a connection")
            client.send(path, b"hello")
            await until(lambda server=server: server.receiver.paths, "the first packet")
        a, b = servers
        a.send(a.receiver.paths[0], b"frame", b"body of a")
        while (
            not client._connecting.getsockopt(zmq.EVENTS) & zmq.POLLIN
        ):  # do not yield, or the loop would read the packet
            pass
        client.disconnect(client.receiver.paths[0])
        b.send(b.receiver.paths[0], b"frame", b"body of b")
        await until(lambda: client.receiver.packets, "the other's packet")
        assert client.receiver.packets == [("b", b"frame", b"body of b")]
    finally:
        for wire in (client, *servers):
            wire.close()
        await asyncio.gather(*(wire.terminated for wire in (client, *servers)))


@pytest.mark.parametrize("closer", ["server", "client"])
async def test_the_last_packets_are_delivered_before_the_loss_of_their_link(closer, monkeypatch):
    monkeypatch.setattr(zmq_wire, "CLOSE_LINGER_MS", 60_000)
    server, client = open_wire("server"), open_wire("client")
    sender, reader = (server, client) if closer == "server" else (client, server)
    received_at_loss = []
    reader.receiver.on_down = lambda *_: received_at_loss.append(len(reader.receiver.packets))
    try:
        path = client.connect(server.node_id, server.address, None)
        await until(lambda: path.up, "a connection")
        client.send(path, b"hello")
        await until(lambda: server.receiver.paths, "the first packet")
        reader.receiver.packets.clear()
        for _ in range(100):
            sender.send(sender.receiver.paths[0], b"frame", b"body")
        sender.close()
        assert any(zmq.zmq_poll([(monitor, zmq.POLLIN) for monitor in reader._monitors], 60_000))  # without yielding
        for loop_socket in reader._loops:
            loop_socket.check()  # the poll has consumed the notification
        await until(lambda: received_at_loss, "the loss")
        assert received_at_loss == [100]
    finally:
        reader.close()
        await asyncio.gather(server.terminated, client.terminated)
