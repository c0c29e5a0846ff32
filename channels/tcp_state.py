"""Reads and changes the state of the TCP connections that ZeroMQ owns, by descriptor."""

from __future__ import annotations

import math
import os
import socket
import struct
import sys
from contextlib import suppress

#: `tcpi_last_data_recv` in Linux's `struct tcp_info`, in milliseconds.
_LAST_DATA_RECEIVED = struct.Struct("=52xI")


def silent_for_s(descriptor: int) -> float:
    """Return the time since a connection last received data: inf if it is closed, and 0 if the system cannot tell."""
    if sys.platform != "linux":
        return 0.0
    with suppress(OSError), _duplicate(descriptor) as connection:
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _LAST_DATA_RECEIVED.size)
        return int(_LAST_DATA_RECEIVED.unpack(info)[0]) / 1000
    return math.inf


def shut_down_inbound(descriptor: int, address: str) -> None:
    """Shut down an inbound connection by descriptor; ZeroMQ then notices and closes it.

    The descriptor may have been closed and reused, for example by an HTTP client or a listener (which would make ZeroMQ
    abort). So only a connection accepted at `address` is touched.
    """
    with suppress(OSError), _duplicate(descriptor) as connection:
        connection.getpeername()  # raises for a listener or a closed connection
        here = connection.getsockname()
        if isinstance(here, tuple) and str(here[1]) == address.rpartition(":")[2]:
            connection.shutdown(socket.SHUT_RDWR)


def _duplicate(descriptor: int) -> socket.socket:
    """Raises OSError if the descriptor is closed or is not a socket."""
    copy = os.dup(descriptor)
    try:
        return socket.socket(fileno=copy)
    except OSError:
        os.close(copy)
        raise
