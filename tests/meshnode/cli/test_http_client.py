"""The HTTP client of commands: its hints for a port that does not serve HTTP, and its disconnect."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from meshnode.cli.connection import http_client
from meshnode.core.host import node_client
from meshnode.core.host.node_registry import LocalNode
from meshnode.errors import Unreachable


@pytest.fixture
def gossip() -> Iterator[int]:
    """A port that resets each connection."""
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def hang_up() -> None:
            connection, _ = listener.accept()
            connection.recv(1)
            connection.close()  # with the rest unread: a reset

        thread = threading.Thread(target=hang_up)
        thread.start()
        yield listener.getsockname()[1]
        thread.join()


def test_a_local_gossip_address_suggests_the_http_port(gossip: int, monkeypatch: pytest.MonkeyPatch) -> None:
    address = f"127.0.0.1:{gossip}"
    monkeypatch.setattr(node_client, "running", lambda: [LocalNode("127.0.0.1:7705", name="beta", gossip=address)])
    with pytest.raises(Unreachable, match=f"^{address} is beta's gossip address.*--node 127.0.0.1:7705$"):
        http_client.get(LocalNode(address), "/status")


def test_a_remote_gossip_address_suggests_the_default_http_port(gossip: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_client, "running", list)
    with pytest.raises(Unreachable, match=f"without an HTTP response; .* usually at 127.0.0.1:{gossip + 5};"):
        http_client.get(LocalNode(f"127.0.0.1:{gossip}"), "/status")


def test_leaving_a_response_unread_disconnects_after_connection_close() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as pool:

        def respond() -> bytes:
            with listener.accept()[0] as connection:
                connection.settimeout(30)
                connection.recv(4096)
                connection.sendall(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n")
                return connection.recv(1)

        after_response = pool.submit(respond)
        with node_client.request(LocalNode(f"127.0.0.1:{listener.getsockname()[1]}"), "GET", "/tap") as response:
            assert response.status == 200
        assert after_response.result() == b""
