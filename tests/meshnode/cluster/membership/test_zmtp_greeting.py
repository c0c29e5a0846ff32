"""Detecting a socket's security mechanism from its ZMTP greeting."""

import asyncio

import pytest
import zmq

from meshnode.cluster.membership.zmtp_greeting import mechanism_at


@pytest.mark.parametrize("mechanism", ["NULL", "CURVE"])
async def test_greeting_reveals_the_mechanism(mechanism, monkeypatch):
    monkeypatch.setattr("meshnode.cluster.membership.zmtp_greeting._TIMEOUT_S", 60.0)
    with zmq.Context() as context, context.socket(zmq.ROUTER) as listener:
        if mechanism == "CURVE":
            listener.curve_publickey, listener.curve_secretkey = zmq.curve_keypair()
            listener.curve_server = True
        port = listener.bind_to_random_port("tcp://127.0.0.1")
        assert await mechanism_at("127.0.0.1", port) == mechanism


async def test_other_protocols_and_closed_ports_give_no_mechanism():
    async def other(reader, writer):
        writer.write(b"HTTP/1.1 400 Bad Request\r\n" + bytes(100))
        writer.close()

    server = await asyncio.start_server(other, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    assert await mechanism_at("127.0.0.1", port) == ""
    server.close()
    await server.wait_closed()
    assert await mechanism_at("127.0.0.1", port) == ""
