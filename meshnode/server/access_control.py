"""Access control middleware for every HTTP route.

1. All methods except GET and HEAD need `Authorization: Bearer TOKEN` on any path, so new routes are protected.
2. The `Host` header must name this machine, which blocks DNS rebinding. IP literals cannot be rebound and pass.
3. Cross-site browser requests are rejected, except link navigation.
4. Responses forbid framing, MIME sniffing, caching and cross-origin use.

The model gateway under /v1 uses its own API key instead of the token. It also allows configured origins, so that
browser chat clients work (CORS, fetch.spec.whatwg.org).
"""

from __future__ import annotations

import asyncio
import hmac
import ipaddress
import socket
from collections.abc import Iterable
from functools import lru_cache
from typing import Any, Protocol

import msgspec
from starlette.types import ASGIApp, Message, Receive, Scope, Send

HEADERS = {
    "cache-control": "no-store",
    "content-security-policy": "default-src 'none'; frame-ancestors 'none'; base-uri 'none'; form-action 'none'",
    "cross-origin-opener-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
    "referrer-policy": "no-referrer",
    "x-content-type-options": "nosniff",
    "x-frame-options": "DENY",
}
SAFE_METHODS = frozenset({"GET", "HEAD"})


class GatewayApp(Protocol):
    """The model gateway under /v1, which checks its own API key."""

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
    "http://localhost:3000".
    """

    def __init__(
        self,
        app: ASGIApp,
        *,
        token: str,
        hosts: Iterable[str] = (),
        gateway: GatewayApp | None = None,
        origins: Iterable[str] = (),
    ) -> None:
        if not token:
            raise AssertionError("a server without a token would let anyone change its state")
        self._app = app
        self._token = token.encode()
        self._hosts = {"localhost"} | {host.lower() for host in hosts if host}
        self._has_full_name = False
        self._gateway = gateway
        self._origins = {origin.lower() for origin in origins}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Reject the request, or forward it and add security headers to the response."""
        if scope["type"] != "http":
            return
        headers = _Headers(scope["headers"])
        await self._learn_full_name(headers.one("host") or "")
        if self._gateway is not None and scope["path"].startswith("/v1/"):
            await self._handle_gateway(self._gateway, headers, scope, receive, send)
            return
        refusal = self._check_request(scope["method"], headers)
        if refusal is not None:
            if refusal[0] == 401 and self._gateway is not None and self._gateway.lacks_prefix(scope["path"]):
                refusal = 404, "unknown_command", f"the model API is under /v1: http://{headers.one('host')}/v1"
            await _refuse(send, *refusal)
            return

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                present = {name.lower() for name, _ in message["headers"]}
                extra = [(name.encode(), value.encode()) for name, value in HEADERS.items()]
                message["headers"] = [*message["headers"], *(pair for pair in extra if pair[0] not in present)]
            await send(message)

        await self._app(scope, receive, send_with_headers)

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
            refusal = self._check_origin(scope["method"], headers)
            if refusal is None:
                await gateway(scope, receive, send)
                return
            _, code, message = refusal
            if origin is not None and code != "wrong_host":
                message += f"; to let this origin use the models, start the node with --model-origin {origin}"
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

    def _check_request(self, method: str, headers: _Headers) -> tuple[int, str, str] | None:
        refusal = self._check_origin(method, headers)
        if refusal is None and method not in SAFE_METHODS and not self._has_token(headers.one("authorization")):
            return (
                401,
                "unauthorized",
                "this request needs `Authorization: Bearer TOKEN`; the CLI finds a local node's token automatically",
            )
        return refusal

    def _check_origin(self, method: str, headers: _Headers) -> tuple[int, str, str] | None:
        """Return the error for a disallowed host, origin or site, regardless of credentials."""
        host = headers.one("host")
        if host is None or not self._is_ours(host):
            return 421, "wrong_host", "the Host header does not name this node; use its IP address or localhost"
        origin = headers.one("origin")
        if origin is not None and origin.lower() not in (f"http://{host.lower()}", f"https://{host.lower()}"):
            return 403, "cross_origin", "requests from pages of other origins are refused"
        if headers.one("sec-fetch-site") in ("cross-site", "same-site") and not (
            method in SAFE_METHODS and headers.one("sec-fetch-mode") == "navigate"
        ):
            return 403, "cross_site", "requests from pages of other sites are refused"
        return None

    def _is_ours(self, host: str) -> bool:
        name = _hostname(host)
        return name in self._hosts or name.endswith(".localhost") or _is_ip(name)

    def _has_token(self, authorization: str | None) -> bool:
        scheme, _, given = (authorization or "").partition(" ")
        # Compare in constant time to prevent timing attacks.
        return scheme.lower() == "bearer" and hmac.compare_digest(given.strip().encode("latin-1"), self._token)


class _Headers:
    def __init__(self, raw: Iterable[tuple[bytes, bytes]]) -> None:
        self._values: dict[bytes, bytes] = {}
        for name, value in raw:  # ASGI header names are lowercase
            self._values[name] = self._values[name] + b", " + value if name in self._values else value

    def one(self, name: str) -> str | None:
        """Return a header's value. Duplicates are joined, so that one cannot mask the other."""
        value = self._values.get(name.encode())
        return None if value is None else value.decode("latin-1")


def _hostname(host: str) -> str:
    host = host.strip().lower().removesuffix(".")
    if host.startswith("["):
        return host[1:].partition("]")[0]
    name, colon, port = host.rpartition(":")
    return name if colon and port.isdecimal() else host


@lru_cache(256)
def _is_ip(name: str) -> bool:
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True


async def _refuse(send: Send, status: int, code: str, message: str) -> None:
    body = msgspec.json.encode({"error": {"code": code, "message": message}})
    headers: list[Any] = [(name.encode(), value.encode()) for name, value in HEADERS.items()]
    headers += [(b"content-type", b"application/json"), (b"content-length", str(len(body)).encode())]
    # Close the connection, because the unread body would be mistaken for the next request.
    headers += [(b"connection", b"close")]
    if status == 401:
        headers += [(b"www-authenticate", b'Bearer realm="meshnode"')]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": body})
