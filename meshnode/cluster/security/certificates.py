"""Certificate mode: a certificate authority (CA) admits nodes and can revoke them.

The CA is an Ed25519 key stored off the nodes (`meshnode ca init`). Its public key in the mesh key file enables this
mode. A certificate holds a node id and an expiry time; it is stored as `identity.cert` and sent in the node's record. A
revocation never expires: it is gossiped, merged in every join and state exchange, and persisted in the data directory.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from meshnode.cluster.membership.messages import REVOKED, Revoked, decode_update, encode
from meshnode.cluster.security.keyfile import write_secret
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.node_identity import verify
from meshnode.core.text.text_files import decode
from meshnode.errors import ConfigError

CERTIFICATE_FILE = "identity.cert"
_HEAD = "meshnode-ca 1"
_ISSUED, _REVOKED = b"meshnode certificate 1\0", b"meshnode revocation 1\0"


class Certificate(msgspec.Struct, array_like=True, frozen=True):
    """The CA's admission of a node, valid until `expires` (Unix seconds)."""

    node_id: str
    expires: int
    signature: bytes = b""


@dataclass(frozen=True)
class CertificateAuthority:
    """The CA's private key, which signs certificates and revocations."""

    key: Ed25519PrivateKey = field(repr=False)

    @property
    def public_key(self) -> bytes:
        """The CA's public key as 32 raw bytes, as stored in the `ca` line of a mesh key file."""
        return self.key.public_key().public_bytes_raw()

    def certify(self, node_id: str, expires: int) -> bytes:
        """Issue an encoded certificate."""
        unsigned = Certificate(node_id, expires)
        signature = self.key.sign(_ISSUED + msgspec.msgpack.encode(unsigned))
        return msgspec.msgpack.encode(msgspec.structs.replace(unsigned, signature=signature))

    def revoke(self, node_id: str) -> bytes:
        """Issue a revocation, encoded for gossip."""
        unsigned = Revoked(node_id, REVOKED)
        return encode(msgspec.structs.replace(unsigned, signature=self.key.sign(_REVOKED + encode(unsigned))))


def read_certificate(certificate: bytes) -> Certificate | None:
    """Decode a certificate without verifying it. Return None if it is malformed."""
    try:
        return msgspec.msgpack.decode(certificate, type=Certificate)
    except UNDECODABLE:
        return None


def is_certificate(decoded: Certificate, authority: bytes) -> bool:
    """Return whether the authority signed this certificate."""
    unsigned = msgspec.structs.replace(decoded, signature=b"")
    return verify(authority, decoded.signature, _ISSUED + msgspec.msgpack.encode(unsigned))


def is_revocation(claim: Revoked, authority: bytes) -> bool:
    """Return whether the authority signed this revocation."""
    unsigned = msgspec.structs.replace(claim, signature=b"")
    return claim.incarnation == REVOKED and verify(authority, claim.signature, _REVOKED + encode(unsigned))


def read_revocation(statement: bytes, authority: bytes) -> Revoked:
    """Decode and verify a revocation. Raises ConfigError unless this CA signed it."""
    try:
        decoded = decode_update(statement)
    except UNDECODABLE:
        decoded = None
    if not isinstance(decoded, Revoked) or not is_revocation(decoded, authority):
        raise ConfigError("not a valid revocation by the mesh's certificate authority")
    return decoded


def make_authority(path: Path) -> CertificateAuthority:
    """Create a CA and save it in a file that only its owner can read."""
    created = CertificateAuthority(Ed25519PrivateKey.generate())
    about = "# The private key of a mesh's certificate authority: keep it off the nodes, and keep a copy.\n"
    write_secret(path, f"{about}{_HEAD}\n{created.key.private_bytes_raw().hex()}\n".encode(), new=True)
    return created


def load_authority(path: Path) -> CertificateAuthority:
    """Read the file `make_authority` wrote. Raises ConfigError."""
    try:
        text = decode(path.read_bytes(), str(path))
        lines = [line.strip() for line in text.splitlines() if line.strip() and not line.startswith("#")]
        head, secret = lines
        if head != _HEAD:
            raise ValueError
        return CertificateAuthority(Ed25519PrivateKey.from_private_bytes(bytes.fromhex(secret)))
    except OSError as error:
        raise ConfigError(
            f"{path}: {(error.strerror or str(error)).lower()}; make one with `meshnode ca init`"
        ) from None
    except ValueError:
        raise ConfigError(f"{path} is not a certificate authority file ({_HEAD})") from None


def load_certificate(path: Path) -> bytes:
    """Load a certificate written by `meshnode ca sign`. Raises ConfigError."""
    try:
        return bytes.fromhex(decode(path.read_bytes(), f"certificate {path}").strip())
    except OSError as error:
        raise ConfigError(
            f"certificate {path}: {(error.strerror or str(error)).lower()}; this mesh admits certified nodes only: "
            "have its authority run `meshnode ca sign` for this node"
        ) from None
    except ValueError:
        raise ConfigError(f"certificate {path} is damaged; reissue it with `meshnode ca sign`") from None
