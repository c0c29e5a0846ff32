"""Personal API keys of the model gateway, one per user. The state holds a SHA-256 hash of each key, never the key.

Expiry is a wall-clock time, which the machine only stores. Each node compares it with its own clock.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import TypeAlias

import msgspec

from consensus.machines.values import Refusal, refuse

MAX_KEYS = 50_000
MAX_MODELS = 64
MAX_MODEL_NAME = 200
HASH_BYTES = 32
LAST_EXPIRY = 253_402_300_799  # the end of the year 9999

_USER = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.@+-]{0,63}")


class ApiKey(msgspec.Struct, array_like=True, frozen=True, tag="key"):
    """A key's replicated record, which is also the result of each command.

    created_at, expires_at: Unix times in seconds; None never expires. models: the allowed models; empty allows all.
    can_read: whether the key also grants read access to the HTTP API.
    """

    user: str
    digest: bytes
    created_at: float = 0.0
    expires_at: float | None = None
    models: tuple[str, ...] = ()
    can_read: bool = False

    def is_expired(self, now: float) -> bool:
        """Return whether the key has expired at this Unix time."""
        return self.expires_at is not None and now >= self.expires_at


class AddKey(msgspec.Struct, array_like=True, frozen=True, tag="key.add"):
    """Add a key for a user who has none, or whose key had expired when this one was created."""

    key: ApiKey


class RevokeKey(msgspec.Struct, array_like=True, frozen=True, tag="key.revoke"):
    """Remove a user's key."""

    user: str


Command: TypeAlias = AddKey | RevokeKey
COMMANDS = (AddKey, RevokeKey)


class ApiKeys:
    """All keys, in order of creation. User names are unique regardless of case."""

    def __init__(self) -> None:
        self._by_user: dict[str, ApiKey] = {}
        self._by_digest: dict[bytes, ApiKey] = {}

    def __iter__(self) -> Iterator[ApiKey]:
        return iter(self._by_user.values())

    def of_user(self, user: str) -> ApiKey | None:
        """Return a user's key, or None."""
        return self._by_user.get(user.lower())

    def with_digest(self, digest: bytes) -> ApiKey | None:
        """Return the key with this hash, or None."""
        return self._by_digest.get(digest)

    def check(self, command: Command) -> Refusal | None:
        """Return the rejection that the command would get in the current state, or None."""
        user = _user_of(command)
        if not _USER.fullmatch(user):
            return refuse("name", "key", "use 1 to 64 ASCII letters, digits and, after the first, _ . @ + -").refusal
        if isinstance(command, AddKey):
            problem = self._why_not_added(command.key)
        else:
            problem = None if self.of_user(user) else "this user has no key; see `meshnode models key list`"
        return None if problem is None else refuse(user, "key", problem).refusal

    def apply(self, command: Command) -> ApiKey | Refusal:
        """Apply a command and return the added or revoked key."""
        if (refusal := self.check(command)) is not None:
            return refusal
        if isinstance(command, RevokeKey):
            return self._remove(command.user)
        if self.of_user(command.key.user) is not None:
            self._remove(command.key.user)
        self._by_user[command.key.user.lower()] = self._by_digest[command.key.digest] = command.key
        return command.key

    def dump(self) -> bytes:
        """Serialize the keys for a snapshot."""
        return msgspec.msgpack.encode(list(self))

    def restore(self, data: bytes) -> None:
        """Replace all keys with the result of `dump`. Raises msgspec.DecodeError."""
        self._by_user = {key.user.lower(): key for key in msgspec.msgpack.decode(data, type=list[ApiKey])}
        self._by_digest = {key.digest: key for key in self}

    def _remove(self, user: str) -> ApiKey:
        return self._by_digest.pop(self._by_user.pop(user.lower()).digest)

    def _why_not_added(self, key: ApiKey) -> str | None:
        existing = self.of_user(key.user)
        if existing is not None and not existing.is_expired(key.created_at):
            return f"{existing.user} already has a key; revoke it first"
        if existing is None and len(self._by_user) >= MAX_KEYS:
            return f"the mesh has {MAX_KEYS} keys; revoke one first"
        if len(key.digest) != HASH_BYTES or key.digest in self._by_digest:
            return "the key's hash is malformed or in use"
        if len(key.models) > MAX_MODELS or not all(0 < len(model) <= MAX_MODEL_NAME for model in key.models):
            return f"list at most {MAX_MODELS} models, with names of 1 to {MAX_MODEL_NAME} characters"
        if not 0 <= key.created_at < (LAST_EXPIRY if key.expires_at is None else key.expires_at) <= LAST_EXPIRY:
            return "the expiry must be in the future, and before the year 10000"
        return None


def _user_of(command: Command) -> str:
    return command.key.user if isinstance(command, AddKey) else command.user
