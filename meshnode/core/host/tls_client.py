"""TLS for HTTP clients of a node."""

from __future__ import annotations

import hashlib
import os
import select
import socket
import ssl
import threading
from collections.abc import Callable
from typing import Any

from meshnode.core.host.node_registry import CA_VARIABLE, LocalNode
from meshnode.errors import ConfigError, Unreachable


def start_tls(connection: socket.socket, node: LocalNode, host: str) -> ssl.SSLSocket:
    """Run the handshake and verify the node. Raises Unreachable, ConfigError or OSError.

    A local node is verified by its registered fingerprint, because its certificate rarely names a loopback address.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.sslsocket_class = _DuplexSocket
    if node.tls_fingerprint is None:
        _load_authorities(context)
    else:
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    try:
        secured = context.wrap_socket(connection, server_hostname=host)
    except ssl.SSLCertVerificationError as error:
        raise Unreachable(
            f"cannot verify the certificate of {node.url} ({error.verify_message.rstrip('.')}); use a host name "
            "that it lists, and name its issuer with --tls-ca FILE"
        ) from None
    except ssl.SSLError as error:
        raise Unreachable(f"TLS with {node.url} failed ({error.reason}); was it started with --tls-cert?") from None
    if node.tls_fingerprint not in (None, hashlib.sha256(secured.getpeercert(binary_form=True) or b"").hexdigest()):
        secured.close()
        raise Unreachable(f"{node.url} does not have the certificate of {node.name}; check what uses this port")
    return secured


def _load_authorities(context: ssl.SSLContext) -> None:
    if not (file := os.environ.get(CA_VARIABLE)):
        context.load_default_certs()
        return
    try:
        context.load_verify_locations(os.path.expanduser(file))
    except OSError as error:
        reason = "it holds no PEM certificate" if isinstance(error, ssl.SSLError) else error.strerror
        raise ConfigError(f"cannot read the CA file {file}: {reason}") from None


class _DuplexSocket(ssl.SSLSocket):
    """A TLS socket that one thread can write while another reads.

    OpenSSL forbids concurrent calls on a connection, so each call is non-blocking and made under a lock.
    """

    _lock = threading.Lock()

    def read(self, *args: Any, **kwargs: Any) -> Any:
        return self._serialized(super().read, *args, **kwargs)

    def send(self, *args: Any, **kwargs: Any) -> Any:
        return self._serialized(super().send, *args, **kwargs)

    def shutdown(self, how: int) -> None:
        # SSLSocket would first drop its TLS state, and the other thread would then send plaintext.
        socket.socket.shutdown(self, how)

    def _serialized(self, operation: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        while True:
            poller = select.poll()
            with self._lock:
                timeout_s = self.gettimeout()
                self.settimeout(0)
                try:
                    return operation(*args, **kwargs)
                except ssl.SSLWantReadError:
                    poller.register(self, select.POLLIN)
                except ssl.SSLWantWriteError:
                    poller.register(self, select.POLLOUT)
                finally:
                    self.settimeout(timeout_s)
            if not poller.poll(None if timeout_s is None else timeout_s * 1000):
                raise TimeoutError
