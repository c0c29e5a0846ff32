"""Checks the API key of a request.

personal key   replicated as a hash; fixes `Origin.user`, and may restrict the models
shared key     from this node's key file; the client names its own user: "KEY/user=alice"
internal key   for this node's own programs, so that they keep working when the shared key changes
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
import time
from collections.abc import Callable, Container, Mapping
from contextlib import suppress
from typing import NamedTuple
from urllib.parse import parse_qsl, unquote

from msgspec.structs import replace
from starlette.types import Scope

from consensus.machines.api_keys import ApiKey, ApiKeys
from meshnode.core.actor import Actor
from meshnode.core.audit import RejectionLog
from meshnode.gateway.error_formats import Refused
from meshnode.models.request_types import Origin

_PERSONAL_PREFIX = b"sk-mesh-user-"
_ORIGIN_FIELDS = frozenset({"user", "program", "run", "mark"})
#: Request fields with which OpenRouter and LiteLLM's proxy let a client name further upstream models.
_FALLBACK_FIELDS = ("models", "fallbacks", "context_window_fallbacks", "content_policy_fallbacks")


class CredentialError(Refused):
    """An invalid or insufficient credential. `actor` is its owner, if known."""

    def __init__(self, code: str, message: str, actor: str = "anonymous") -> None:
        super().__init__(code, message)
        self.actor = actor


class KeyHolder(NamedTuple):
    """An authenticated client. `personal` is None for the shared key and the internal key.

    model: the mesh model that serves its requests, whichever their bodies name; only with the internal key.
    """

    origin: Origin
    personal: ApiKey | None = None
    model: str = ""

    @property
    def actor(self) -> str:
        """The client's name in the audit log."""
        return "shared-key" if self.personal is None else f"user:{self.personal.user}"

    def may_use(self, model: str) -> bool:
        """Return whether the key allows this model."""
        return self.personal is None or not self.personal.models or model in self.personal.models

    def require_model(self, model: str, fields: Container[str] = ()) -> None:
        """Raise CredentialError unless the key allows this model. fields: the request's top-level field names."""
        if self.personal is None or not self.personal.models:
            return
        used = [f"the fallback list `{name}`" for name in _FALLBACK_FIELDS if name in fields]
        if used or not self.may_use(model):
            what, allowed = used[0] if used else model[:100], ", ".join(self.personal.models)
            raise CredentialError("forbidden", f"this API key may not use {what}; it allows {allowed}", self.actor)


_UNATTRIBUTED = KeyHolder(Origin())


def new_personal_key() -> tuple[str, bytes]:
    """Return a new key and its hash. With 256 random bits, a key needs neither a salt nor a slow hash."""
    key = _PERSONAL_PREFIX + secrets.token_urlsafe(32).encode()
    return key.decode(), hashlib.sha256(key).digest()


def bearer_of(headers: Mapping[bytes, bytes]) -> bytes:
    """Return the credential in `Authorization: Bearer`, or b""."""
    scheme, _, value = headers.get(b"authorization", b"").partition(b" ")
    return value.strip() if scheme.lower() == b"bearer" else b""


def has_credential(headers: Mapping[bytes, bytes]) -> bool:
    """Return whether the request presents a key or token, valid or not."""
    return bool(bearer_of(headers) or headers.get(b"x-api-key"))


def actor_of(scope: Scope, name: str) -> Actor:
    """Return the audit log's actor for a request."""
    claimed = next((value for header, value in scope["headers"] if header == b"from"), b"")
    return Actor(name, (scope.get("client") or ("",))[0], claimed[:100].decode("latin-1"))


class GatewayKeys:
    """The keys that a gateway accepts.

    shared(): the current shared key, or None if it is off.
    personal(): the replicated keys. Raises MeshError while this node does not know them.
    """

    def __init__(
        self,
        internal: str | None = None,
        shared: Callable[[], str | None] = lambda: None,
        personal: Callable[[], ApiKeys] = ApiKeys,
    ) -> None:
        self.personal = personal
        self._internal = internal
        self._shared = shared
        self._rejections = RejectionLog()

    def authenticate(self, headers: Mapping[bytes, bytes]) -> KeyHolder:
        """Check `x-api-key` and `Authorization: Bearer`; one valid key suffices. Raises MeshError."""
        holder = None
        for value in (headers.get(b"x-api-key"), bearer_of(headers)):
            if value and (found := self._identify(value)) is not None:
                if found.personal is not None:
                    return found
                if holder is None or holder is _UNATTRIBUTED:
                    holder = found
        if holder is None:
            raise CredentialError("unauthorized", self._why_unknown(headers))
        return holder

    def is_current(self, key: ApiKey) -> bool:
        """Return whether a personal key is neither revoked nor expired."""
        return self.personal().with_digest(key.digest) is not None and not key.is_expired(time.time())

    def audit_rejection(self, scope: Scope, error: CredentialError) -> None:
        """Audit a rejected request, if it presented a credential."""
        if has_credential(dict(scope["headers"])):
            target = f"{scope['method']} {scope['path']}"
            self._rejections.record(actor_of(scope, error.actor), target, str(error).partition(";")[0])

    def _identify(self, value: bytes) -> KeyHolder | None:
        for key in (self._shared(), self._internal):
            # Split by length, because a key may contain "/". Compare in constant time against timing attacks.
            if key is not None and hmac.compare_digest(value[: len(key)], key.encode()):
                rest = value[len(key) :]
                if rest in (b"", b"/"):
                    return _UNATTRIBUTED
                if rest.startswith(b"/"):
                    suffix, _, model = rest[1:].partition(b"/") if key is self._internal else (rest[1:], b"", b"")
                    return KeyHolder(_parse_suffix(suffix), model=unquote(model))
        if not value.startswith(_PERSONAL_PREFIX):
            return None
        secret, _, suffix = value.partition(b"/")
        personal = self.personal().with_digest(hashlib.sha256(secret).digest())
        if personal is None:
            return None
        if personal.is_expired(time.time()):
            raise CredentialError(
                "unauthorized", "this API key has expired; request a new one", f"user:{personal.user}"
            )
        labels = _parse_suffix(suffix) if suffix else _UNATTRIBUTED.origin
        return KeyHolder(Origin(user=personal.user, program=labels.program, run=labels.run), personal)

    def _why_unknown(self, headers: Mapping[bytes, bytes]) -> str:
        if any(value.startswith(_PERSONAL_PREFIX) for value in (headers.get(b"x-api-key", b""), bearer_of(headers))):
            return "this API key is unknown or revoked; request a new one"
        problem = "this is not the node's model key" if has_credential(headers) else "the API key is missing"
        return f"{problem}; use a personal key, or the one that `meshnode models env` prints on the node's machine"


def _parse_suffix(suffix: bytes) -> Origin:
    """Parse a key's attribution suffix. Raises CredentialError, because a typo would otherwise bypass limits."""
    with suppress(ValueError):  # too many fields
        values = dict(parse_qsl(suffix.decode("latin-1"), keep_blank_values=True, max_num_fields=8))
        if values.keys() <= _ORIGIN_FIELDS:
            return replace(Origin(), **{name: value[:100] for name, value in values.items()})
    raise CredentialError(
        "unauthorized", "invalid suffix after the API key; allowed are /user=NAME, &program=NAME and &run=NAME"
    )
