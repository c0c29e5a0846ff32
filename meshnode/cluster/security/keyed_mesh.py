"""Assembles encryption, claim signing and the peer allowlist for a node with a mesh key."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import Any

from channels.transport import Channels
from meshnode.cluster.membership.messages import Revoked, encode
from meshnode.cluster.membership.service import Membership
from meshnode.cluster.security.certificates import CERTIFICATE_FILE, load_certificate, read_certificate, read_revocation
from meshnode.cluster.security.claim_signing import SignedAuthority
from meshnode.cluster.security.datagram_encryption import SealedEnvelope
from meshnode.cluster.security.keyfile import ID_BYTES, KeyFile, format_keys, load_keys
from meshnode.cluster.security.keyring import KeyRing
from meshnode.cluster.security.peer_allowlist import PeerAllowlist
from meshnode.core.audit import audit
from meshnode.core.host import failed_writes
from meshnode.core.host.atomic_files import write_atomic
from meshnode.core.host.setup_advice import restart
from meshnode.core.logs import get_logger
from meshnode.core.node_identity import REVOKED_FILE, Identity
from meshnode.errors import ConfigError, StorageError

_CERTIFICATE_CHECK_S = 60.0

log = get_logger("meshnode.security")


class MeshSecurity:
    """A node's security components: `envelope` and `authority` for membership, `allowlist` for the channels."""

    def __init__(self, path: Path, identity: Identity, data_dir: Path | None, certificate_file: Path | None) -> None:
        content = load_keys(path)
        self._path = path
        self._failed_writes = failed_writes.current()
        self._data_dir = data_dir
        self._has_unsaved_revocations = False
        self._ca = content.authority
        self._certificate_of = partial(
            _own_certificate, identity=identity, data_dir=data_dir, certificate_file=certificate_file
        )
        self.ring = KeyRing(content)
        self.envelope = SealedEnvelope(self.ring, identity.node_id)
        self.authority = SignedAuthority(
            identity,
            self.ring,
            certificate=self._certificate_of(content),
            authority=self._ca,
            revocations=_known_revocations(content, data_dir),
            on_revoked=self._on_revoked,
        )
        if identity.node_id in self.authority.revoked:
            raise ConfigError("the mesh's certificate authority has revoked this node; it must not run here")
        self.allowlist = PeerAllowlist(self.authority.belongs)
        self._membership: Membership | None = None

    def attach(self, channels: Channels, membership: Membership) -> None:
        """Restrict the channels to peers that membership has admitted."""
        self._membership = membership
        self.allowlist.attach(channels, membership.record, membership.announce_to, membership.me)

    def describe(self) -> dict[str, Any]:
        """Return the security status, with key ids but no secrets."""
        return {
            "encrypted": True,
            "keys": self.ring.key_ids(),
            "certificates": self._ca is not None,
            "revoked": sorted(self.authority.revoked),
        }

    @property
    def certificate_expires(self) -> float | None:
        """The Unix time at which this node's certificate expires, or None if it has none."""
        certificate = read_certificate(self.authority.certificate) if self._ca is not None else None
        return None if certificate is None else certificate.expires

    async def watch_certificates(self) -> None:
        """Disconnect members whose certificates expire, and retry a failed write of the revocation list."""
        while self._ca is not None:
            await asyncio.sleep(_CERTIFICATE_CHECK_S)
            self.save_revocations()
            if expired := self.allowlist.review():
                log.warning("certificates have expired", node_ids=expired)

    @property
    def mesh_id(self) -> str | None:
        """The id of the mesh, or None until this node has joined."""
        return None if self._membership is None else self._membership.mesh_id

    def read_keys(self) -> KeyFile:
        """Read the key file. Raises ConfigError."""
        return load_keys(self._path)

    def write_keys(self, content: KeyFile) -> None:
        """Replace the key file, and reload it. Raises StorageError or ConfigError."""
        try:
            write_atomic(self._path, format_keys(content))
        except OSError as error:
            raise StorageError(f"{self._path} cannot be written: {error.strerror}") from None
        self.reload()

    def has_switched(self, node_id: str, key_id: str) -> bool:
        """Return whether a member, if this node knows it, proves its membership with this key."""
        record = None if self._membership is None else self._membership.record(node_id)
        return record is None or record.admission[:ID_BYTES].hex() == key_id

    def reload(self) -> dict[str, Any]:
        """Reload the key file and certificate, and disconnect peers that are no longer admitted.

        Raises ConfigError, changing nothing, if a file is invalid.
        """
        content = load_keys(self._path)
        if content.authority != self._ca:
            raise ConfigError(f"{self._path} names another certificate authority; {restart()} to change it")
        membership = self._membership
        assert membership is not None, "reload requires a running node"
        revocations = _revocations(content.revoked, self._ca)
        before = (self.ring.primary.key_id, self.authority.certificate)
        self.authority.certificate = self._certificate_of(content)
        self.ring.replace(content)
        if (self.ring.primary.key_id, self.authority.certificate) != before:
            membership.refresh_signature()
        for revocation in revocations:
            membership.submit_claim(revocation)
        expelled = self.allowlist.review()
        log.info("mesh keys reloaded", keys=self.ring.key_ids(), disconnected=len(expelled))
        audit("mesh_key.reload", target=str(self._path), keys=self.ring.key_ids())
        return {**self.describe(), "disconnected": expelled}

    def revoke(self, statement: bytes) -> dict[str, Any]:
        """Apply, broadcast and persist a revocation (`CertificateAuthority.revoke`).

        Raises ConfigError for an invalid one, StorageError if it is in force but could not be persisted.
        """
        if self._ca is None:
            raise ConfigError("this mesh has no certificate authority; begin with `meshnode ca init`")
        claim = read_revocation(statement, self._ca)
        assert self._membership is not None, "revoke requires a running node"
        self._membership.submit_claim(statement)
        audit("certificate.revoke", target=claim.node_id)
        if (failure := self.save_revocations()) is not None:
            raise StorageError(f"{claim.node_id} is revoked, but {failure}; fix that and revoke it again")
        return {"revoked": claim.node_id}

    def _on_revoked(self, claim: Revoked) -> None:
        log.warning("revoked by the certificate authority", node_id=claim.node_id)
        self.allowlist.review()
        self._has_unsaved_revocations = True
        asyncio.get_running_loop().call_soon(self.save_revocations)  # one write for the whole list of a join

    def save_revocations(self) -> str | None:
        """Persist the revocation list if it has changed. Returns the reason of a failure."""
        if self._data_dir is None or not self._has_unsaved_revocations:
            return None
        path = self._data_dir / REVOKED_FILE
        try:
            write_atomic(path, "".join(f"{encode(one).hex()}\n" for one in self.authority.revoked.values()).encode())
        except OSError as error:
            failure = f"{path} cannot be written ({error.strerror})"
            self._failed_writes.report(self, "the revocation list", error, self.save_revocations)
            return failure
        self._failed_writes.clear(self)
        self._has_unsaved_revocations = False
        return None


def _own_certificate(
    content: KeyFile, identity: Identity, data_dir: Path | None, certificate_file: Path | None
) -> bytes:
    if content.authority is None:
        return b""
    path = certificate_file or (data_dir / CERTIFICATE_FILE if data_dir is not None else None)
    if path is None:
        raise ConfigError("this mesh admits certified nodes only: start with --data-dir DIR; see `meshnode ca sign`")
    certificate = load_certificate(path)
    decoded = read_certificate(certificate)
    if decoded is None or decoded.node_id != identity.node_id:
        raise ConfigError(f"certificate {path} is not for this node ({identity.node_id}); see `meshnode ca sign`")
    return certificate


def _known_revocations(content: KeyFile, data_dir: Path | None) -> list[Revoked]:
    if content.authority is None:
        return []
    known = [read_revocation(statement, content.authority) for statement in content.revoked]
    if data_dir is not None and (path := data_dir / REVOKED_FILE).exists():
        try:
            known += [read_revocation(bytes.fromhex(line), content.authority) for line in path.read_text().split()]
        except OSError, ValueError, ConfigError:
            raise ConfigError(
                f"the revocation list {path} is unreadable, damaged or from another certificate authority; "
                "copy it from another node, or remove it and start with --seed to fetch it again"
            ) from None
    return known


def _revocations(statements: Iterable[bytes], authority: bytes | None) -> list[bytes]:
    for statement in statements:
        read_revocation(statement, authority or b"")
    return list(statements)
