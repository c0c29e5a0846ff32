"""Shutting down a connection by descriptor, which may have been reused."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from channels.tcp_state import shut_down_inbound


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def listen(stack: ExitStack) -> tuple[socket.socket, str]:
    listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    return listener, f"tcp://0.0.0.0:{listener.getsockname()[1]}"


def connect(stack: ExitStack, listener: socket.socket) -> tuple[socket.socket, socket.socket]:
    """(the peer's end, ours)."""
    peer = stack.enter_context(socket.create_connection(listener.getsockname(), 30))
    return peer, stack.enter_context(listener.accept()[0])


def test_connection_accepted_at_the_address_is_shut_down(stack: ExitStack) -> None:
    listener, address = listen(stack)
    peer, ours = connect(stack, listener)
    shut_down_inbound(ours.fileno(), address)
    assert peer.recv(1) == b""


def test_connection_accepted_elsewhere_is_untouched(stack: ExitStack) -> None:
    (_, address), (other, _) = listen(stack), listen(stack)
    peer, ours = connect(stack, other)
    shut_down_inbound(ours.fileno(), address)
    ours.sendall(b"!")
    assert peer.recv(1) == b"!"


def test_a_listener_is_left_alone(stack: ExitStack) -> None:
    listener, address = listen(stack)
    shut_down_inbound(listener.fileno(), address)
    peer, ours = connect(stack, listener)
    ours.sendall(b"!")
    assert peer.recv(1) == b"!"


def test_non_socket_is_untouched_and_no_descriptor_leaks(stack: ExitStack) -> None:
    listener, address = listen(stack)
    reader, writer = os.pipe()
    stack.callback(os.close, reader)
    stack.callback(os.close, writer)
    before = len(list(Path("/dev/fd").iterdir()))
    shut_down_inbound(writer, address)
    shut_down_inbound(1_000_000, address)
    assert len(list(Path("/dev/fd").iterdir())) == before
    os.write(writer, b"!")
    assert os.read(reader, 1) == b"!"
    assert listener.fileno() >= 0
