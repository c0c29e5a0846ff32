"""HTTP CONNECT tunnelling through the proxy configured in the environment."""

from __future__ import annotations

import asyncio
import socket
from base64 import b64encode
from urllib.parse import unquote, urlsplit
from urllib.request import getproxies, proxy_bypass

from meshnode.errors import Unreachable

_HEAD_BYTES = 16 * 1024


def proxy_to(host: str) -> str | None:
    """Return the proxy for a host according to HTTPS_PROXY and NO_PROXY, in either case."""
    return None if proxy_bypass(host) else getproxies().get("https")


async def open_tunnel(proxy: str, host: str, port: int) -> socket.socket:
    """Open a tunnel to the host through the proxy. Raises Unreachable or OSError."""
    loop = asyncio.get_running_loop()
    parts = urlsplit(proxy if "//" in proxy else f"//{proxy}")
    (family, _, _, _, address), *_ = await loop.getaddrinfo(parts.hostname, parts.port or 8080, type=socket.SOCK_STREAM)
    sock = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    try:
        sock.setblocking(False)
        await loop.sock_connect(sock, address)
        head = f"CONNECT {host}:{port} HTTP/1.1\r\nhost: {host}:{port}\r\n"
        if parts.username is not None:
            credentials = f"{unquote(parts.username)}:{unquote(parts.password or '')}"
            head += f"proxy-authorization: Basic {b64encode(credentials.encode()).decode()}\r\n"
        await loop.sock_sendall(sock, f"{head}\r\n".encode())
        response = b""
        # Read byte by byte, because data after the blank line belongs to the tunnel.
        while (
            not response.endswith(b"\r\n\r\n")
            and len(response) < _HEAD_BYTES
            and (more := await loop.sock_recv(sock, 1))
        ):
            response += more
        if response.split(b" ", 2)[1:2] != [b"200"]:
            status = response.partition(b"\r\n")[0].decode("latin-1")[:100] or "connection closed"
            raise Unreachable(f"the proxy {parts.hostname} refused to connect to {host}: {status}")
    except BaseException:
        sock.close()
        raise
    return sock
