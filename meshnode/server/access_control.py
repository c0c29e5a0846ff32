"""Access control middleware for every HTTP route.

1. A request needs a credential for its route's access level (`access_rules`).
2. Without a valid credential, the `Host` header must name this machine, which blocks DNS rebinding. IP literals cannot
   be rebound and pass.
3. Cross-site browser requests are rejected, except link navigation.
4. Responses forbid framing, MIME sniffing, caching and cross-origin use.

The model gateway under /v1 uses its own API key instead of the token. It also allows configured origins, so that
browser chat clients work (CORS, fetch.spec.whatwg.org).
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterable, Sequence
from typing import Any, Protocol

import msgspec
from starlette.routing import BaseRoute
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from consensus.machines.api_keys import ApiKey
from meshnode.core.actor import acting_as
from meshnode.core.addresses import is_ip
from meshnode.core.host.setup_advice import start_with
from meshnode.errors import MeshError
from meshnode.gateway.authentication import CredentialError, GatewayKeys, actor_of, has_credential
from meshnode.gateway.error_formats import Refused, status_of
from meshnode.recovery import Reason
from meshnode.server.access_rules import SAFE_METHODS, Access, required_access
from meshnode.server.credentials import Credentials, Principal

HEADERS = {
    "cache-control": "no-store",
    "content-security-policy": "default-src 'none'; frame-ancestors 'none'; base-uri 'none'; form-action 'none'",
    "cross-origin-opener-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
    "referrer-policy": "no-referrer",
    "x-accel-buffering": "no",  # nginx would hold back streams
    "x-content-type-options": "nosniff",
    "x-frame-options": "DENY",
}
_BROWSER_HEADERS = (b"origin", b"sec-fetch-site")


class GatewayApp(Protocol):
    """The model gateway under /v1, which checks its own API key."""

    keys: GatewayKeys

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle an ASGI request."""
        ...

    def lacks_prefix(self, path: str) -> bool:
        """Return whether the path is a gateway path that is missing its /v1 prefix."""
        ...

    async def refuse(self, scope: Scope, send: Send, code: str, message: str) -> None:
        """Send an error response in the client's API format."""
        ...


class AccessControl:
    """Access control around an ASGI app and, optionally, the model gateway (`gateway`).

    hosts: allowed host names besides localhost and IP literals. origins: the gateway's CORS origins, such as
    "http://localhost:3000". routes: the app's routes. open_reads: whether reads need no credential.
    """

    def __init__(
        self,
        app: ASGIApp,
        credentials: Credentials,
        *,
        routes: Sequence[BaseRoute] = (),
        open_reads: bool = False,
        hosts: Iterable[str] = (),
        gateway: GatewayApp | None = None,
        origins: Iterable[str] = (),
    ) -> None:
        self._app = app
        self._credentials = credentials
        self._routes = routes
        self._open_reads = open_reads
        self._hosts = {"localhost"} | {_hostname(host) for host in hosts if host}
        self._has_full_name = False
        self._gateway = gateway
        self._origins = {origin.lower() for origin in origins}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Reject the request, or forward it and add security headers to the response."""
        if scope["type"] != "http":
            return
        headers = _Headers(scope["headers"])
        gateway = self._gateway if scope["path"].startswith("/v1/") else None
        if gateway is not None and headers.raw.keys().isdisjoint(_BROWSER_HEADERS) and headers.has_host_and_key:
            await gateway(scope, receive, send)  # no host or origin check can fail
            return
        await self._learn_full_name(headers.one("host") or "")
        if gateway is not None:
            await self._handle_gateway(gateway, headers, scope, receive, send)
            return
        scope["auth"] = self._credentials.keys  # `request.auth`
        try:
            principal = scope["user"] = self._authorize(scope, headers)
        except MeshError as error:
            if error.code == "unauthorized" and required_access(self._routes, scope) not in _OTHER_CREDENTIALS:
                error.reason = Reason.READ_KEY_ACCEPTED
            await self._reject(scope, headers, send, error)
            return

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                present = {name.lower() for name, _ in message["headers"]}
                extra = [(name.encode(), value.encode()) for name, value in HEADERS.items()]
                message["headers"] = [*message["headers"], *(pair for pair in extra if pair[0] not in present)]
            await send(message)

        with acting_as(actor_of(scope, "anonymous" if principal is None else principal.actor)):
            if principal is None or principal.personal is None:
                await self._app(scope, receive, send_with_headers)
            else:
                await self._serve_until_revoked(principal.personal, scope, receive, send_with_headers)

    def _authorize(self, scope: Scope, headers: _Headers) -> Principal | None:
        """Return the sender of an allowed request, or None if it is anonymous. Raises MeshError."""
        access = required_access(self._routes, scope)
        is_open = access == "public" or (access == "read" and self._open_reads)
        principal = None
        try:
            principal = self._credentials.identify(headers.raw)
        except CredentialError as error:
            if not is_open:
                problem = "is not valid" if error.actor == "anonymous" else "has expired"
                raise CredentialError(
                    error.code, f"this credential {problem}; {_requirement(access)}", error.actor
                ) from None
        except MeshError:
            if not is_open:
                raise
        if (refusal := self._check_origin(scope["method"], headers, any_host=principal is not None)) is not None:
            raise Refused(*refusal)
        if is_open:
            return principal
        if principal is None:
            raise Refused("unauthorized", _requirement(access))
        if not principal.has_access(access):
            code = "unauthorized" if principal.personal is None or principal.is_session else "forbidden"
            raise CredentialError(code, f"this credential has no such access; {_requirement(access)}", principal.actor)
        return principal

    async def _reject(self, scope: Scope, headers: _Headers, send: Send, error: MeshError) -> None:
        if error.code in ("unauthorized", "forbidden") and self._gateway and self._gateway.lacks_prefix(scope["path"]):
            base = f"{scope['scheme']}://{headers.one('host')}/v1"
            error = Refused("unknown_command", f"the model API is under /v1: {base}")
        elif isinstance(error, CredentialError):
            self._credentials.keys.audit_rejection(scope, error)
        await _refuse(send, status_of(error), error.code, str(error), error.reason)

    async def _serve_until_revoked(self, key: ApiKey, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve a request, but end its stream once the key is revoked or expires. Streams like /tap never end."""
        cutoff = asyncio.timeout(None)

        async def send_while_current(message: Message) -> None:
            if cutoff.when() is not None:
                await asyncio.sleep(0)  # let the cancellation arrive
            elif message.get("more_body") and not self._credentials.keys.is_current(key):
                cutoff.reschedule(0)
            else:
                await send(message)

        try:
            async with cutoff:
                await self._app(scope, receive, send_while_current)
        except TimeoutError:
            if not cutoff.expired():
                raise
        if cutoff.when() is not None:
            await send({"type": "http.response.body", "body": b""})

    async def _learn_full_name(self, host: str) -> None:
        """Allow this machine's FQDN once a request uses a name like "host-a.example.com", as monitoring does.

        The name comes from the resolver, never from the client. The lookup is deferred because it can be slow.
        """
        name = _hostname(host)
        if not self._has_full_name and name not in self._hosts and name.partition(".")[0] in self._hosts:
            self._has_full_name = True
            self._hosts.add((await asyncio.to_thread(socket.getfqdn)).lower())

    async def _handle_gateway(
        self, gateway: GatewayApp, headers: _Headers, scope: Scope, receive: Receive, send: Send
    ) -> None:
        origin = headers.one("origin")
        if origin is None or origin.lower() not in self._origins:
            # The gateway serves nothing without a valid key, so a request that presents one can use any host name.
            refusal = self._check_origin(scope["method"], headers, any_host=has_credential(headers.raw))
            if refusal is None:
                await gateway(scope, receive, send)
                return
            code, message = refusal
            if origin is not None and code != "wrong_host":
                message += f"; to let this origin use the models, {start_with(f'--model-origin {origin}', 'the node')}"
            await gateway.refuse(scope, send, code, message)
            return
        allowed = [(b"access-control-allow-origin", origin.encode("latin-1")), (b"vary", b"origin")]
        if scope["method"] == "OPTIONS":
            wanted = headers.one("access-control-request-headers") or "authorization"
            allowed += [
                (b"access-control-allow-headers", wanted.encode("latin-1")),
                (b"access-control-allow-methods", b"GET, POST"),
                (b"access-control-allow-private-network", b"true"),
                (b"access-control-max-age", b"600"),
            ]
            await send({"type": "http.response.start", "status": 204, "headers": allowed})
            await send({"type": "http.response.body", "body": b""})
            return

        async def send_allowed(message: Message) -> None:
            if message["type"] == "http.response.start":
                message["headers"] = [*message["headers"], *allowed]
            await send(message)

        await gateway(scope, receive, send_allowed)

    def _check_origin(self, method: str, headers: _Headers, *, any_host: bool) -> tuple[str, str] | None:
        """Return the error code and message for a disallowed host, origin or site."""
        host = headers.one("host")
        if host is None or not (any_host or self._is_ours(host)):
            return "wrong_host", (
                "the Host header does not name this node; send a credential, use its IP address or localhost, or "
                f"{start_with('--http-host NAME')}"
            )
        origin = headers.one("origin")
        if origin is not None and origin.lower() not in (f"http://{host.lower()}", f"https://{host.lower()}"):
            return "cross_origin", "requests from pages of other origins are refused"
        if headers.one("sec-fetch-site") in ("cross-site", "same-site") and not (
            method in SAFE_METHODS and headers.one("sec-fetch-mode") == "navigate"
        ):
            return "cross_site", "requests from pages of other sites are refused"
        return None

    def _is_ours(self, host: str) -> bool:
        name = _hostname(host)
        return name in self._hosts or name.endswith(".localhost") or is_ip(name)


#: What is accepted besides the node token, where a key with read access is not.
_OTHER_CREDENTIALS = {"admin": "", "program": " or an API key that may use all models"}


def _requirement(access: Access) -> str:
    alternative = _OTHER_CREDENTIALS.get(access, " or a personal key with read access")
    return f"this request needs `Authorization: Bearer TOKEN` with the node token{alternative}"


class _Headers:
    def __init__(self, raw: Iterable[tuple[bytes, bytes]]) -> None:
        self.raw: dict[bytes, bytes] = {}
        for name, value in raw:  # ASGI header names are lowercase
            self.raw[name] = self.raw[name] + b", " + value if name in self.raw else value

    @property
    def has_host_and_key(self) -> bool:
        """Whether the request has a Host header and a credential, valid or not."""
        return b"host" in self.raw and has_credential(self.raw)

    def one(self, name: str) -> str | None:
        """Return a header's value. Duplicates are joined, so that one cannot mask the other."""
        value = self.raw.get(name.encode())
        return None if value is None else value.decode("latin-1")


def _hostname(host: str) -> str:
    host = host.strip().lower().removesuffix(".")
    if host.startswith("["):
        return host[1:].partition("]")[0]
    name, colon, port = host.rpartition(":")
    return name if colon and port.isdecimal() else host


async def _refuse(send: Send, status: int, code: str, message: str, reason: str) -> None:
    body = msgspec.json.encode({"error": {"code": code, "message": message} | ({"reason": reason} if reason else {})})
    headers: list[Any] = [(name.encode(), value.encode()) for name, value in HEADERS.items()]
    headers += [(b"content-type", b"application/json"), (b"content-length", str(len(body)).encode())]
    # Close the connection, because the unread body would be mistaken for the next request.
    headers += [(b"connection", b"close")]
    if status == 401:
        headers += [(b"www-authenticate", b'Bearer realm="meshnode"')]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": body})
