"""The currently accepted mesh keys and their derived keys.

HKDF (RFC 5869, SHA-256) derives an independent key for each purpose:

    "datagrams" + epoch   the ChaCha20-Poly1305 key of one sender process, so a counter suffices as the nonce
    "admission"           the key of the tag that proves a record's subject holds the mesh key
    "headers"             the key of the MAC on the header of a relayed datagram
"""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Iterator

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from meshnode.cluster.security.keyfile import ID_BYTES, KeyFile, MeshKey

TAG_BYTES = 16


class RingKey:
    """An accepted key and its derived keys. `short` is the binary key id used in datagrams."""

    def __init__(self, key: MeshKey) -> None:
        self.key_id = key.key_id
        self.short = bytes.fromhex(key.key_id)
        self._secret = key.secret
        self._admission = self._derive(b"meshnode admission 1")
        self._headers = self._derive(b"meshnode headers 1")

    def __repr__(self) -> str:
        """Show the key id but not the secret."""
        return f"RingKey({self.key_id})"

    def cipher(self, epoch: bytes) -> ChaCha20Poly1305:
        """Derive the datagram cipher for one sender epoch."""
        return ChaCha20Poly1305(self._derive(b"meshnode datagrams 1" + epoch))

    def storage_cipher(self) -> ChaCha20Poly1305:
        """Derive the cipher for secrets at rest. Its nonces must be random."""
        return ChaCha20Poly1305(self._derive(b"meshnode stored secrets 1"))

    def tag(self, data: bytes) -> bytes:
        """Compute a tag that proves the data came from a holder of this key."""
        return self.short + hmac.digest(self._admission, data, hashlib.sha256)[:TAG_BYTES]

    def header_mac(self, data: bytes) -> bytes:
        """Compute the untruncated MAC of a relayed datagram's header."""
        return hmac.digest(self._headers, data, hashlib.sha256)

    def _derive(self, purpose: bytes) -> bytes:
        return HKDF(hashes.SHA256(), 32, None, purpose).derive(self._secret)


class KeyRing:
    """The currently accepted keys. `generation` increases on each change, for cache invalidation."""

    def __init__(self, content: KeyFile) -> None:
        self.generation = 0
        self._keys: dict[bytes, RingKey] = {}
        self.replace(content)

    def replace(self, content: KeyFile) -> None:
        """Replace the accepted keys. The first becomes the primary key."""
        known = self._keys
        ring = [RingKey(key) for key in content.keys]
        self._keys = {key.short: known.get(key.short, key) for key in ring}
        self.primary = self._keys[ring[0].short]
        self.generation += 1

    def __iter__(self) -> Iterator[RingKey]:
        return iter(self._keys.values())

    def get(self, short: bytes) -> RingKey | None:
        """Return the accepted key with this id, if any."""
        return self._keys.get(short)

    def key_ids(self) -> list[str]:
        """Return the accepted key ids, primary first. They are not secret."""
        return [self.primary.key_id, *(key.key_id for key in self._keys.values() if key is not self.primary)]

    def admits(self, tag: bytes, data: bytes) -> bool:
        """Return whether the tag is valid under an accepted key."""
        key = self._keys.get(tag[:ID_BYTES])
        return key is not None and hmac.compare_digest(key.tag(data), tag)
