"""A connection may close while a packet is half read, because ZeroMQ prefetches a frame when polled."""

import asyncio

import zmq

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
