"""Shuts down the TCP connections that ZeroMQ owns, by descriptor."""

from __future__ import annotations

import os
import socket
from contextlib import suppress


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
