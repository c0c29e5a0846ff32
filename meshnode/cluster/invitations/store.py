"""The invitations that one node has issued. Only hashes of their secrets are stored."""

from __future__ import annotations

import hashlib
import secrets
import time
from collections.abc import Callable
from pathlib import Path
from typing import Literal, TypeAlias

import msgspec
from msgspec.structs import replace

from meshnode.cluster.invitations.token import SECRET_BYTES
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.host.atomic_files import write_atomic
from meshnode.core.logs import get_logger
from meshnode.errors import InvalidInput, StorageError

log = get_logger("meshnode.invitations")

FILE = "invitations.json"
MAX_OPEN = 1000
#: How many used, expired and revoked invitations are remembered, to tell a late joiner why it is rejected.
MAX_CLOSED = 200
_ID_DIGITS = 8

Status: TypeAlias = Literal["open", "used", "expired", "revoked"]


class Invitation(msgspec.Struct, frozen=True):
    """An invitation. digest: the SHA-256 hash of its secret, in hex. Times are Unix times."""

    digest: str
    created_by: str
    created_at: float
    expires_at: float
    status: Status = "open"
    used_by: str = ""

    @property
    def id(self) -> str:
        """The short name by which it is listed, revoked and audited."""
        return self.digest[:_ID_DIGITS]


class InvitationStore:
    """Invitations in a data directory, or in memory without one. A change that cannot be written raises StorageError.

    Changes are on disk before they take effect, so that a crash cannot reopen a used invitation.
    """

    def __init__(self, data_dir: Path | None, clock: Callable[[], float] = time.time) -> None:
        self._path = None if data_dir is None else data_dir / FILE
        self._clock = clock
        self._stored = self._load()

    def all(self) -> list[Invitation]:
        """Return the invitations with their current status, oldest first."""
        now = self._clock()
        return [
            replace(one, status="expired") if one.status == "open" and one.expires_at <= now else one
            for one in self._stored
        ]

    def find(self, secret: bytes) -> Invitation | None:
        """Return the invitation with this secret, if there is one."""
        digest = hashlib.sha256(secret).hexdigest()
        return next((one for one in self.all() if one.digest == digest), None)

    def create(self, created_by: str, expires_in_s: float) -> tuple[Invitation, bytes]:
        """Return a new invitation and its secret. Raises InvalidInput if too many are open."""
        known = self.all()
        still_open = [one for one in known if one.status == "open"]
        if len(still_open) >= MAX_OPEN:
            raise InvalidInput(f"{MAX_OPEN} invitations are open; revoke some with `meshnode invite --revoke`")
        secret, now = secrets.token_bytes(SECRET_BYTES), self._clock()
        invitation = Invitation(hashlib.sha256(secret).hexdigest(), created_by, now, now + expires_in_s)
        closed = [one for one in known if one.status != "open"][-MAX_CLOSED:]
        self._save(sorted([*closed, *still_open, invitation], key=lambda one: one.created_at))
        return invitation, secret

    def use(self, invitation: Invitation, used_by: str) -> None:
        """Mark an open invitation as used."""
        self._update([replace(invitation, status="used", used_by=used_by)])

    def revoke(self, invitation_id: str | None) -> list[Invitation]:
        """Revoke the open invitation with this id, or with None all open ones. Returns those revoked."""
        matching = (one for one in self.all() if one.status == "open" and invitation_id in (None, one.id))
        revoked = [replace(one, status="revoked") for one in matching]
        if revoked:
            self._update(revoked)
        return revoked

    def _update(self, changed: list[Invitation]) -> None:
        by_digest = {one.digest: one for one in changed}
        self._save([by_digest.get(one.digest, one) for one in self._stored])

    def _save(self, invitations: list[Invitation]) -> None:
        if self._path is not None:
            try:
                write_atomic(self._path, msgspec.json.encode(invitations))
            except OSError as error:
                raise StorageError(f"{self._path} cannot be written ({error.strerror}); fix that and retry") from None
        self._stored = invitations

    def _load(self) -> list[Invitation]:
        try:
            return [] if self._path is None else msgspec.json.decode(self._path.read_bytes(), type=list[Invitation])
        except FileNotFoundError:
            return []
        except (OSError, *UNDECODABLE) as error:
            log.warning("cannot read the invitations; none of them is valid", path=str(self._path), error=str(error))
            return []
