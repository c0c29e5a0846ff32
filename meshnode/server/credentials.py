"""Identifies the sender of an API request by the node token, a gateway key or a dashboard session cookie.

A session cookie is "EXPIRY:USER:SIGNATURE". It grants only read access and contains no key, because browsers send a
cookie to every port of a host. The signature covers the hash of the user's key, so revoking the key ends the session.
It is keyed with the token of a token file, so that nodes behind a load balancer share their sessions. A node without
one has a new token at each start, and uses its identity instead, so that sessions outlast a restart.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
import time
from collections.abc import Mapping
from typing import NamedTuple

from starlette.requests import cookie_parser

from consensus.machines.api_keys import ApiKey
from meshnode.gateway.authentication import GatewayKeys, bearer_of, has_credential
from meshnode.gateway.key_scope import programs_of
from meshnode.server.access_rules import Access

SESSION_LIFETIME_S = 12 * 3600
LINK_LIFETIME_S = 600


class Principal(NamedTuple):
    """An authenticated sender, available to routes as `request.user`. actor: its name in the audit log.

    user: who pays for the model requests that it causes. is_link: it has the code of a sign-in link.
    """

    actor: str
    can_read: bool = False
    is_admin: bool = False
    personal: ApiKey | None = None
    is_session: bool = False
    user: str = ""
    is_link: bool = False

    @property
    def is_operator(self) -> bool:
        """Whether the sender has the node token, or signed in with it."""
        return self.is_admin or (self.is_session and self.personal is None)

    def has_access(self, access: Access) -> bool:
        """Whether the sender may use a route of this level."""
        if access == "program":  # the route checks which programs
            key = self.personal
            return not self.is_session and (key is None or not key.models or bool(programs_of(key)))
        return self.is_admin if access == "admin" else self.can_read


def session_cookie_name(host: bytes) -> str:
    """Return the cookie name for a Host header. It differs by port, since nodes on one host have separate sessions."""
    return f"meshnode-{hashlib.sha256(host.lower()).hexdigest()[:8]}"


class Credentials:
    """All credentials that a node accepts. session_key: signs the cookies; by default, the token does."""

    def __init__(self, token: str, keys: GatewayKeys, session_key: bytes | None = None) -> None:
        if not token:
            raise AssertionError("a server without a token would let anyone change its state")
        self.keys = keys
        self._token = token.encode()
        self._session_key = session_key or self._token
        self._links: dict[bytes, float] = {}  # when each unused sign-in code expires, by its hash

    def identify(self, headers: Mapping[bytes, bytes]) -> Principal | None:
        """Return the sender, or None without a credential. Raises as `GatewayKeys.authenticate` does."""
        if hmac.compare_digest(bearer_of(headers), self._token):
            return Principal("node-token", can_read=True, is_admin=True)
        if self._links and self._links.pop(hashlib.sha256(bearer_of(headers)).digest(), 0.0) > time.time():
            return Principal("node-token", can_read=True, is_session=True, is_link=True)
        if has_credential(headers):
            holder = self.keys.authenticate(headers)
            key = holder.personal
            return Principal(
                holder.actor, can_read=key is not None and key.can_read, personal=key, user=holder.origin.user
            )
        cookies = cookie_parser(headers.get(b"cookie", b"").decode("latin-1"))
        cookie = cookies.get(session_cookie_name(headers.get(b"host", b"")))
        return self._from_session(cookie) if cookie else None

    def new_link(self) -> str:
        """Return a code that gives read access to one request at this node, which can start a session with it."""
        code, now = secrets.token_urlsafe(24), time.time()
        self._links = {one: expiry for one, expiry in self._links.items() if expiry > now}
        self._links[hashlib.sha256(code.encode()).digest()] = now + LINK_LIFETIME_S
        return code

    def new_session(self, principal: Principal) -> str:
        """Return a session cookie for a principal with read access."""
        return self._signed(str(int(time.time()) + SESSION_LIFETIME_S), principal.personal)

    def _from_session(self, cookie: str) -> Principal | None:
        expiry, _, rest = cookie.partition(":")
        user = rest.partition(":")[0]
        key = self.keys.personal().of_user(user) if user else None
        if not hmac.compare_digest(cookie.encode(), self._signed(expiry, key).encode()):
            return None
        if int(expiry) <= time.time() or (key is not None and not self.keys.is_current(key)):
            return None
        return Principal(f"user:{user}" if user else "node-token", can_read=True, personal=key, is_session=True)

    def _signed(self, expiry: str, key: ApiKey | None) -> str:
        user, digest = ("", b"") if key is None else (key.user, key.digest)
        signature = hmac.digest(self._session_key, f"session:{expiry}:{user}:".encode() + digest, "sha256")
        return f"{expiry}:{user}:{signature.hex()}"
