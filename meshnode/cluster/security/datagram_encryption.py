"""An `Envelope` that encrypts datagrams with ChaCha20-Poly1305 (RFC 8439), adding 55 bytes.

    "mn" | kind 1 | key id 4 | epoch 10 | sequence 6 | time 6 (Unix ms) | ciphertext of (echo 10 | body) | tag 16

    kind    2 for the mesh, 3 for joins, 4 for one node of the mesh
    key     HKDF(mesh key, epoch): unique per sender process, so `sequence | time` is a unique nonce
    AAD     the header, the mesh id (kinds 2 and 4) and the receiver's node id (kind 4)
    echo    the last epoch seen from the destination, or zero; binds the datagram to that receiver process

Invalid, replayed and expired datagrams are counted and dropped silently, so outsiders cannot detect the node. Kind 4
prevents replay to another node. Probes use kind 2, so that a different node at the address can respond.
"""

from __future__ import annotations

import hmac
import os
import time
from collections import OrderedDict
from collections.abc import Callable

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

from meshnode.cluster.membership.messages import SEAL_BYTES
from meshnode.cluster.membership.udp_transport import MAC_BYTES, Dropped
from meshnode.cluster.security.keyfile import ID_BYTES
from meshnode.cluster.security.keyring import KeyRing
from meshnode.cluster.security.replay_protection import ReplayWindow, SenderEpochs

_MAGIC = b"mn"
_MESH, _JOIN, _NODE = 2, 3, 4
_KEY_AT = 3
_EPOCH_AT = _KEY_AT + ID_BYTES
_EPOCH_BYTES = 10
_NONCE_AT = _EPOCH_AT + _EPOCH_BYTES
_HEADER = _NONCE_AT + 12
_TAG = 16
_NO_EPOCH = bytes(_EPOCH_BYTES)
_PEER_EPOCHS_MAX = 4096  # addresses whose epoch is cached

assert _HEADER + _EPOCH_BYTES + _TAG <= SEAL_BYTES


def now_ms() -> int:
    """Unix time in milliseconds."""
    return time.time_ns() // 1_000_000


class SealedEnvelope:
    """Implements `udp_transport.Envelope` for one node.

    `clock` returns Unix milliseconds. It must be within SKEW_S of the peers' clocks, or they drop our datagrams.
    """

    def __init__(self, ring: KeyRing, node_id: str, *, clock: Callable[[], int] = now_ms) -> None:
        self._ring = ring
        self._node_id = node_id.encode()
        self._clock = clock
        self._epoch = os.urandom(_EPOCH_BYTES)
        self._sequence = 0
        self._cipher: tuple[bytes, ChaCha20Poly1305] | None = None
        self._epochs: SenderEpochs[ChaCha20Poly1305] = SenderEpochs(clock())
        self._peer_epochs: OrderedDict[str, bytes] = OrderedDict()

    def seal(self, body: bytes, mesh_id: str | None, peer: str = "", address: str = "") -> bytes:
        """Encrypt a body for `address`. If `peer` is given, only that node accepts it."""
        key = self._ring.primary
        if self._cipher is None or self._cipher[0] != key.short:
            self._cipher = (key.short, key.cipher(self._epoch))
        if mesh_id is None:
            kind = _JOIN
        elif peer:
            kind = _NODE
        else:
            kind = _MESH
        self._sequence += 1
        nonce = self._sequence.to_bytes(6, "big") + (self._clock() & 0xFFFFFFFFFFFF).to_bytes(6, "big")
        header = b"mn%c%b%b%b" % (kind, key.short, self._epoch, nonce)
        plaintext = self._peer_epochs.get(address, _NO_EPOCH) + body
        return header + self._cipher[1].encrypt(
            nonce, plaintext, _associated_data(header, mesh_id or "", peer.encode())
        )

    def open(self, datagram: bytes, mesh_id: str | None, source: str = "") -> tuple[bytes, bool]:
        """Return the decrypted body and whether it is a join datagram. Raises `Dropped`."""
        if len(datagram) < _HEADER + _EPOCH_BYTES + _TAG or not datagram.startswith(_MAGIC):
            raise Dropped("malformed")
        kind = datagram[2]
        if kind not in (_MESH, _JOIN, _NODE):
            # 1 is what a node without a key sends.
            raise Dropped("not_sealed" if kind == 1 else "malformed")
        key = self._ring.get(datagram[_KEY_AT:_EPOCH_AT])
        if key is None:
            raise Dropped("other_key")
        if kind != _JOIN and mesh_id is None:
            raise Dropped("other_mesh")
        epoch = datagram[_KEY_AT:_NONCE_AT]  # includes the key id: epochs are tracked per key
        nonce = datagram[_NONCE_AT:_HEADER]
        sequence, sent_ms = int.from_bytes(nonce[:6], "big"), int.from_bytes(nonce[6:], "big")
        known = self._epochs.get(epoch)
        if known is not None and not known[0].is_new(sequence):
            raise Dropped("replayed")
        cipher = known[1] if known is not None else key.cipher(epoch[ID_BYTES:])
        bound = _associated_data(
            datagram[:_HEADER],
            "" if kind == _JOIN or mesh_id is None else mesh_id,
            self._node_id if kind == _NODE else b"",
        )
        try:
            plaintext = cipher.decrypt(nonce, datagram[_HEADER:], bound)
        except InvalidTag:
            raise Dropped("forged") from None
        echo, body = plaintext[:_EPOCH_BYTES], plaintext[_EPOCH_BYTES:]
        window = known[0] if known is not None else ReplayWindow(sequence)
        if echo not in (self._epoch, _NO_EPOCH):
            raise Dropped("earlier_life")
        # Datagrams after the first accepted one of an epoch are fresh; for others see `replay_protection`.
        begins = known is None or sequence < window.first
        if begins and not self._epochs.timely(sent_ms, self._clock(), for_this_epoch=echo == self._epoch):
            raise Dropped("untimely")
        window.mark_seen(sequence, sent_ms)
        self._epochs.store(epoch, window, cipher)
        self._record_epoch(source, epoch[ID_BYTES:])
        return body, kind == _JOIN

    def moved(self, address: str) -> None:
        """Record that a different or restarted node now uses this address."""
        self._peer_epochs.pop(address, None)

    def mac(self, data: bytes) -> bytes:
        """Return the data's truncated MAC under the primary key."""
        return self._ring.primary.header_mac(data)[:MAC_BYTES]

    def verify_mac(self, mac: bytes, data: bytes) -> bool:
        """Return whether `mac` is the data's MAC under any accepted key."""
        return any(hmac.compare_digest(key.header_mac(data)[:MAC_BYTES], mac) for key in self._ring)

    def _record_epoch(self, source: str, epoch: bytes) -> None:
        if source:
            self._peer_epochs[source] = epoch
            self._peer_epochs.move_to_end(source)
            if len(self._peer_epochs) > _PEER_EPOCHS_MAX:
                self._peer_epochs.popitem(last=False)


def _associated_data(header: bytes, mesh_id: str, peer: bytes) -> bytes:
    return b"%b%b\0%b" % (header, mesh_id.encode(), peer)
