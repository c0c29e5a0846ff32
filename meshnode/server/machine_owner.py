"""Decides whether a request comes from this machine's user, who alone may see the runs made outside the mesh.

Loopback is not an identity: other Unix users share it, and a proxy makes every client come from it. The node token
identifies the owner. An anonymous request is trusted only while nothing suggests that anyone else uses the node.

That is: reads need no credential, the mesh has no personal keys, the request names the node as localhost or by its
address, and on Linux it comes from the node's user or root.
"""

from __future__ import annotations

import asyncio
import os
import sys
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path

from starlette.requests import Request

from meshnode.errors import MeshError
from meshnode.gateway.authentication import GatewayKeys, has_credential

_PROXY_HEADERS = ("forwarded", "x-forwarded-for", "x-forwarded-host", "x-real-ip", "via")


def is_from_this_machine(request: Request) -> bool:
    """Return whether a request comes from this machine, and no proxy says that it forwarded it."""
    client, server = request.scope.get("client"), request.scope.get("server")
    is_proxied = any(map(request.headers.get, _PROXY_HEADERS))
    return bool(not is_proxied and client and server and client[0] in (server[0], "127.0.0.1", "::1"))


async def is_from_owner(request: Request) -> bool:
    """Return whether a request may see the runs that this machine's user made outside the mesh."""
    if not is_from_this_machine(request):
        return False
    if request.user is not None:
        return bool(request.user.is_operator)
    client, server = request.scope["client"], request.scope["server"]
    is_own_name = request.url.hostname in (server[0], "localhost", "127.0.0.1", "::1")
    if not is_own_name or has_credential(dict(request.scope["headers"])) or _may_have_users(request.auth):
        return False
    # Root can read the store anyway, and forwards the host's browser in WSL.
    return await asyncio.to_thread(_socket_user, client, server[1]) in (None, 0, os.geteuid())


def _may_have_users(keys: GatewayKeys) -> bool:
    try:
        return any(keys.personal())
    except MeshError:
        return True


def _socket_user(client: tuple[str, int], server_port: int) -> int | None:
    """Return the Unix user of a local TCP client, or None if the system does not tell (proc_net(5), on Linux)."""
    packed = ip_address(client[0]).packed
    words = (int.from_bytes(packed[at : at + 4], sys.byteorder) for at in range(0, len(packed), 4))
    local = "".join(f"{word:08X}" for word in words) + f":{client[1]:04X}"  # also ends an IPv4-mapped address
    for table in ("tcp", "tcp6"):
        with suppress(OSError), Path("/proc/net", table).open() as lines:
            for fields in (line.split() for line in lines if local in line):
                if fields[1].endswith(local) and fields[2].endswith(f":{server_port:04X}"):
                    return int(fields[7])
    return None
