"""Reports whether each connection of the job's Python belongs to a hooked HTTP client.

A compiled library's connections are never reported, which is how `meshnode.jobs.unseen_connections` recognizes them.
"""

from __future__ import annotations

import functools
import os
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from _meshnode_hooks import when_imported, wrap  # type: ignore[import-not-found] # top-level in a job
from _meshnode_notes import note  # type: ignore[import-not-found] # top-level in a job

#: The modules in which the clients of `_meshnode_clients` connect. Some do so in a task of their own.
_HOOKED_MODULES = (
    "http.client", "urllib3", "httpcore", "anyio._core._sockets", "trio._highlevel_open_tcp_stream",
    "aiohttp.connector", "aiohappyeyeballs", "dspy._vendor", "_meshnode_redirect", "meshnode.models.http_client",
)  # fmt: skip

_note_once = functools.lru_cache(1 << 16)(note)
#: The descriptors of other connections, until they send. One that only probes a port is not reported.
_silent: set[int] = set()


def _is_in_hooked_client() -> bool:
    frame: Any = sys._getframe()
    while frame is not None and not str(frame.f_globals.get("__name__")).startswith(_HOOKED_MODULES):
        frame = frame.f_back
    return frame is not None


def _report(connection: Any, *, is_hooked: bool) -> None:
    if connection.family in (socket.AF_INET, socket.AF_INET6) and connection.type == socket.SOCK_STREAM:
        with suppress(OSError):
            if is_hooked:
                _note_once("hooked port", connection.getsockname()[1])
            else:
                _note_once("connection", *connection.getpeername()[:2])


def _connect(connect: Callable[..., None], connection: Any, address: Any) -> None:
    try:
        connect(connection, address)
    finally:  # a non-blocking socket raises, and then connects
        if _is_in_hooked_client():
            _silent.discard(connection.fileno())
            _report(connection, is_hooked=True)
        else:
            _silent.add(connection.fileno())


def _send(send: Callable[..., Any], connection: Any, *args: Any, **kwargs: Any) -> Any:
    if connection.fileno() in _silent:
        _silent.discard(connection.fileno())
        _report(connection, is_hooked=False)
    return send(connection, *args, **kwargs)


async def _connect_in_uvloop(create_connection: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    transport, protocol = await create_connection(*args, **kwargs)
    connection = transport.get_extra_info("socket")
    if connection is not None and kwargs.get("sock") is None:
        _report(connection, is_hooked=_is_in_hooked_client())
    return transport, protocol


def install() -> None:
    """Hook the ways in which Python opens a connection and starts to send."""
    wrap("socket", "socket.connect", _connect)
    wrap("socket", "socket.send", _send)
    wrap("socket", "socket.sendall", _send)
    wrap("ssl", "SSLSocket.do_handshake", _send)
    wrap("gevent.socket", "socket.connect", _connect)
    wrap("uvloop", "Loop.create_connection", _connect_in_uvloop)
    when_imported("baml_py", lambda _: note("baml", os.getpid()))
