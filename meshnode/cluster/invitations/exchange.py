"""Redeems an invitation over TLS 1.3, on the TCP port that the issuer also uses for relaying.

    joiner                                              issuer
      TLS handshake                 <------------>      presents a self-signed certificate of its identity key
      compares that key's hash with the token
      Redemption (one line of JSON) ------------->      checks the secret, and marks the invitation as used
                                    <-------------      Grant or Denial (one line of JSON)

The secret is sent only to the node that the token names, and the mesh key only in return for a valid secret.
"""

from __future__ import annotations

import asyncio
import datetime
import secrets
import socket
import ssl
import tempfile
from collections.abc import Callable
from contextlib import closing, suppress
from functools import cached_property
from typing import Annotated

import msgspec
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from meshnode.cluster.invitations.token import Token
from meshnode.cluster.relay.protocol import describe_failure
from meshnode.core.addresses import split_address
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.node_identity import Identity, node_id_of
from meshnode.errors import JoinError

#: The first byte of a TLS connection: the record type "handshake".
PREFIX = b"\x16"
TIMEOUT_S = 15.0
#: Limit on concurrent exchanges. The oldest makes room for a new one.
MAX_EXCHANGES = 64
_MAX_REQUEST_BYTES = 2048
_MAX_RESPONSE_BYTES = 128 * 1024


class Redemption(msgspec.Struct, frozen=True):
    """A joiner's request. by: its unverified "user@host". mesh_id: the mesh that it already belongs to, if any."""

    secret: bytes
    by: Annotated[str, msgspec.Meta(max_length=200)]
    mesh_id: str | None = None


class Grant(msgspec.Struct, frozen=True, tag="grant"):
    """All that a joiner needs: the content of the mesh key file, and the settings that all members share."""

    key_file: bytes
    settings: dict[str, str]


class Denial(msgspec.Struct, frozen=True, tag="denial"):
    """A rejection, with a message for the joiner's user."""

    message: str


class RedemptionServer:
    """The issuer's side. `decide(redemption, client)` gets the joiner's IP address as `client`."""

    def __init__(self, identity: Identity, decide: Callable[[Redemption, str], Grant | Denial]) -> None:
        self._identity = identity
        self._decide = decide
        self._tasks: dict[asyncio.Task[None], None] = {}  # oldest first

    def accept(self, connection: socket.socket) -> None:
        """Take over a connection that starts with PREFIX."""
        task = asyncio.create_task(self._serve(connection))
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        task.add_done_callback(lambda _: connection.close())
        if len(self._tasks) > MAX_EXCHANGES:
            next(one for one in self._tasks if not one.cancelling()).cancel()

    async def close(self) -> None:
        """Abort all exchanges."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _serve(self, connection: socket.socket) -> None:
        loop, reader = asyncio.get_running_loop(), asyncio.StreamReader(_MAX_REQUEST_BYTES)
        with suppress(OSError, ValueError, *UNDECODABLE):  # ValueError: the line is too long
            client = connection.getpeername()[0]
            async with asyncio.timeout(TIMEOUT_S):
                # The transport owns a duplicate, since it may still use its descriptor when this task is cancelled.
                transport, _ = await loop.connect_accepted_socket(
                    lambda: asyncio.StreamReaderProtocol(reader), connection.dup(), ssl=self._context
                )
                try:
                    redemption = msgspec.json.decode(await reader.readline(), type=Redemption)
                    transport.write(msgspec.json.encode(self._decide(redemption, client)) + b"\n")
                    await reader.read(1)  # the joiner closes first, once it has the response
                finally:
                    transport.abort()

    @cached_property
    def _context(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.num_tickets = 0
        # The ssl module reads keys only from files, so the key is written encrypted, under a throwaway password.
        password = secrets.token_hex(32).encode()
        encryption = serialization.BestAvailableEncryption(password)
        key = self._identity.key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption
        )
        with tempfile.NamedTemporaryFile(buffering=0) as file:
            file.write(key + _self_signed(self._identity))
            context.load_cert_chain(file.name, password=password)
        return context


def redeem(token: Token, address: str, *, by: str, mesh_id: str | None = None) -> Grant:
    """Exchange a token for the mesh key with its issuer, which is at `address`. Blocks. Raises JoinError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE  # the token pins the key instead
    try:
        connection = socket.create_connection(split_address(address), TIMEOUT_S)
    except (OSError, UnicodeError) as error:
        reason = describe_failure(error) if isinstance(error, OSError) else "not a host name"
        raise JoinError(
            f"cannot connect to the inviter at TCP {address} ({reason}); check that its node "
            "runs and its firewall allows that port, or give another address for it with --address"
        ) from None
    try:
        with closing(connection), context.wrap_socket(connection) as secured, secured.makefile("rb") as lines:
            if _node_id_in(secured.getpeercert(binary_form=True) or b"") != token.issuer:
                raise JoinError(
                    f"{address} is not the node that issued this token; give that node's address with --address, or "
                    "get a new token"
                )
            secured.sendall(msgspec.json.encode(Redemption(token.secret, by[:200], mesh_id)) + b"\n")
            response: Grant | Denial = msgspec.json.decode(lines.readline(_MAX_RESPONSE_BYTES), type=Grant | Denial)
    except (OSError, *UNDECODABLE) as error:
        reason = describe_failure(error) if isinstance(error, ConnectionError | TimeoutError) else "no valid response"
        raise JoinError(
            f"the exchange with TCP {address} failed ({reason}); check that the inviter's node runs there, and retry"
        ) from None
    if isinstance(response, Denial):
        raise JoinError(response.message)
    return response


def _self_signed(identity: Identity) -> bytes:
    """Return a PEM certificate for an identity key. Joiners look at nothing but the key."""
    from cryptography import x509  # slow to import

    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, identity.node_id)])
    valid = datetime.datetime(2020, 1, 1), datetime.datetime(9999, 12, 31)
    builder = x509.CertificateBuilder(name, name, identity.key.public_key(), x509.random_serial_number(), *valid)
    return builder.sign(identity.key, None).public_bytes(serialization.Encoding.PEM)


def _node_id_in(certificate: bytes) -> str | None:
    """Return the node id of the Ed25519 key in a DER certificate, or None if it has no such key."""
    from cryptography import x509  # slow to import

    with suppress(ValueError, UnsupportedAlgorithm, x509.InvalidVersion):
        if isinstance(key := x509.load_der_x509_certificate(certificate).public_key(), Ed25519PublicKey):
            return node_id_of(key.public_bytes_raw())
    return None
