"""Who may ask what: the one gate in front of every route.

1. Anything but GET and HEAD changes state and needs `Authorization: Bearer TOKEN`, whatever the path, so that a new
   route can't forget it.
2. The `Host` header must name this machine. A page that rebinds its own DNS name to 127.0.0.1 still sends its own
   name, and is refused (an IP literal can't be rebound, so those pass).
3. A request a browser marks as coming from another site is refused; following a link to a page is not.
4. Every answer forbids framing, sniffing, caching and use by other sites.

Below /v1 stands the door to the mesh's models, with a key of its own in the place of the token. There pages of those
origins are let in that the node's settings name: a chat page asks from the browser (CORS, fetch.spec.whatwg.org).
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


class Door(Protocol):
    """What answers below /v1, to those who have its key."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """As any ASGI app."""
        ...

    def lacks_prefix(self, path: str) -> bool:
        """Whether a model would be asked here below /v1."""
        ...

    async def refuse(self, scope: Scope, send: Send, code: str, message: str) -> None:
        """Tell a client, in the form it expects, why it is not let in."""
        ...


class Guard:
    """Wraps an ASGI app. `hosts` are further names this machine is reached by; IP literals and localhost always are.

    door: what stands below /v1. origins: whose pages may come there ("http://localhost:3000").
    """

    def __init__(
        self,
        app: ASGIApp,
        *,
        token: str,
        hosts: Iterable[str] = (),
        door: Door | None = None,
        origins: Iterable[str] = (),
    ) -> None:
        if not token:
            raise AssertionError("a server without a token would let anyone change its state")
        self._app = app
        self._token = token.encode()
        self._hosts = {"localhost"} | {host.lower() for host in hosts if host}
        self._has_full_name = False
        self._door = door
        self._origins = {origin.lower() for origin in origins}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Refuse, or pass on with our headers on whatever is answered."""
        if scope["type"] != "http":
            return
        headers = _Headers(scope["headers"])
        await self._learn_full_name(headers.one("host") or "")
        if self._door is not None and scope["path"].startswith("/v1/"):
            await self._at_the_door(self._door, headers, scope, receive, send)
            return
        refusal = self._refusal(scope["method"], headers)
        if refusal is not None:
            if refusal[0] == 401 and self._door is not None and self._door.lacks_prefix(scope["path"]):
                refusal = 404, "unknown_command", f"models are asked below /v1: http://{headers.one('host')}/v1"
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
        """Look up "host-a.example.com" when somebody first calls "host-a" something like it, as monitoring does.

        Only the machine's own settings and its name server tell that name, not whoever asks; and it may take a while.
        """
        name = _hostname(host)
        if not self._has_full_name and name not in self._hosts and name.partition(".")[0] in self._hosts:
            self._has_full_name = True
            self._hosts.add((await asyncio.to_thread(socket.getfqdn)).lower())

    async def _at_the_door(self, door: Door, headers: _Headers, scope: Scope, receive: Receive, send: Send) -> None:
        origin = headers.one("origin")
        if origin is None or origin.lower() not in self._origins:
            refusal = self._stranger(scope["method"], headers)
            if refusal is None:
                await door(scope, receive, send)
                return
            _, code, message = refusal
            if origin is not None and code != "wrong_host":
                message += f"; to let this one use the models, start the node with --model-origin {origin}"
            await door.refuse(scope, send, code, message)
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

        await door(scope, receive, send_allowed)

    def _refusal(self, method: str, headers: _Headers) -> tuple[int, str, str] | None:
        refusal = self._stranger(method, headers)
        if refusal is None and method not in SAFE_METHODS and not self._has_token(headers.one("authorization")):
            return (
                401,
                "unauthorized",
                "this needs `Authorization: Bearer TOKEN`; the command line finds a local node's",
            )
        return refusal

    def _stranger(self, method: str, headers: _Headers) -> tuple[int, str, str] | None:
        """Why a request is refused whatever key it bears."""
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
        # Compared in constant time, so that the time taken tells nothing of how much was right.
        return scheme.lower() == "bearer" and hmac.compare_digest(given.strip().encode("latin-1"), self._token)


class _Headers:
    def __init__(self, raw: Iterable[tuple[bytes, bytes]]) -> None:
        self._values: dict[bytes, bytes] = {}
        for name, value in raw:  # names are in lower case, as ASGI has them
            self._values[name] = self._values[name] + b", " + value if name in self._values else value

    def one(self, name: str) -> str | None:
        """The header's value; when it is sent twice both are kept, so that neither passes for the whole."""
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
    # The body, if any, was not read: what follows on this connection could not be told from it.
    headers += [(b"connection", b"close")]
    if status == 401:
        headers += [(b"www-authenticate", b'Bearer realm="meshnode"')]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": body})
