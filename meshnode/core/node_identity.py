"""A node's identity: an Ed25519 key, and the node id derived from it.

With a data directory, the key is stored in the owner-only file `identity.key` and survives restarts. Without one, each
start creates a new identity.
"""

from __future__ import annotations

import hashlib
import secrets
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from meshnode.core.host.atomic_files import write_atomic
from meshnode.core.host.directory_lock import refuse_if_in_use
from meshnode.core.host.saved_mesh import MESH_FILE as MESH_FILE
from meshnode.errors import ConfigError

# Metadata files in the data directory.
KEY_FILE = "identity.key"
FOUNDING_FILE = "founding"
PEERS_FILE = "peers.json"
REVOKED_FILE = "revoked"


@dataclass(frozen=True)
class Identity:
    """A node's signing key. `node_id` is 32 hex digits: the first 16 bytes of SHA-256 of the public key.

    secret, public_key: 32 raw bytes each; others check signatures with the latter.
    """

    secret: bytes = field(repr=False)
    public_key: bytes = field(repr=False)
    node_id: str

    @cached_property
    def key(self) -> Ed25519PrivateKey:
        """The private signing key."""
        return Ed25519PrivateKey.from_private_bytes(self.secret)

    def sign(self, message: bytes) -> bytes:
        """Return the 64-byte signature of a message (RFC 8032)."""
        return self.key.sign(message)


def node_id_of(public_key: bytes) -> str:
    """Derive the node id from a raw Ed25519 public key."""
    return hashlib.sha256(public_key).digest()[:16].hex()


def verify(public_key: bytes, signature: bytes, message: bytes) -> bool:
    """Whether the holder of a key signed this message."""
    try:
        Ed25519PublicKey.from_public_bytes(public_key).verify(signature, message)
    except InvalidSignature, ValueError:
        return False
    return True


def make_identity() -> Identity:
    """Generate a new identity."""
    return _identity(secrets.token_bytes(32))  # key generation as in RFC 8032


def load_identity(data_dir: Path | None) -> Identity:
    """Load the identity from a data directory, creating it on the first start.

    Raises ConfigError if the directory is unusable or the key is corrupt. Raises DirectoryInUse if the key is missing
    while a node runs there, because that node could not restart with a new key.
    """
    if data_dir is None:
        return make_identity()
    path = data_dir / KEY_FILE
    try:
        data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not path.exists():
            refuse_if_in_use(data_dir)
            identity = make_identity()
            write_atomic(path, identity.secret)
            return identity
        secret = path.read_bytes()
    except OSError as error:
        raise ConfigError(f"data directory {data_dir}: {error.strerror}; choose a writable directory") from None
    if len(secret) != 32:
        raise ConfigError(
            f"{path} is damaged ({len(secret)} bytes, not 32); restore it, or remove it to start as a new node"
        )
    return _identity(secret)


def load_mesh_id(data_dir: Path | None) -> str | None:
    """Return the id of the mesh that this data directory belongs to, or None if it never joined one."""
    if data_dir is None:
        return None
    try:
        return (data_dir / MESH_FILE).read_text().strip() or None
    except FileNotFoundError:
        return None
    except OSError as error:
        raise ConfigError(f"{data_dir / MESH_FILE}: {error.strerror}") from None


def begin_founding(data_dir: Path | None) -> None:
    """Record that this node is bootstrapping a mesh, so that a restart resumes the bootstrap."""
    if data_dir is not None:
        write_atomic(data_dir / FOUNDING_FILE, b"")


def is_founding(data_dir: Path | None) -> bool:
    """Return whether a bootstrap was interrupted before the log was created."""
    return data_dir is not None and (data_dir / FOUNDING_FILE).exists()


def end_founding(data_dir: Path | None) -> None:
    """Clear the bootstrap marker once the log exists."""
    if data_dir is not None:
        (data_dir / FOUNDING_FILE).unlink(missing_ok=True)


def save_mesh_id(data_dir: Path | None, mesh_id: str) -> None:
    """Persist the mesh id, so that a restarted node cannot join a different mesh."""
    if data_dir is not None and load_mesh_id(data_dir) != mesh_id:
        write_atomic(data_dir / MESH_FILE, mesh_id.encode())


def _identity(secret: bytes) -> Identity:
    public_key = Ed25519PrivateKey.from_private_bytes(secret).public_key().public_bytes_raw()
    return Identity(secret, public_key, node_id_of(public_key))
