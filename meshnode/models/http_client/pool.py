"""Builds the requests to one model server, picks their transport and follows redirects."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Mapping
from ipaddress import ip_address
from typing import Protocol
from urllib.parse import SplitResult, urljoin, urlsplit
from urllib.request import getproxies, proxy_bypass

from meshnode.core.text.redaction import hide_in_text
from meshnode.errors import ConfigError, MeshError, RemoteError, Unreachable
from meshnode.models.endpoints.billable import mark_reached
from meshnode.models.gateway_address import job_hook
from meshnode.models.http_client.client_settings import ClientSettings
from meshnode.models.http_client.plain_transport import PlainTransport
from meshnode.models.http_client.responses import UpstreamResponse

PROBE_TIMEOUT_S = 5.0
MAX_REDIRECTS = 5
_HEADERS = {"content-type": "application/json", "user-agent": "meshnode"}
_PLAIN_HEADERS = frozenset({"host", "accept-encoding"})  # the plain transport sets its own


class HttpTransport(Protocol):
    """Sends HTTP requests without following redirects."""

    async def request(self, method: str, url: str, headers: Mapping[str, str], body: bytes) -> UpstreamResponse:
        """Send one request."""
        ...

    async def aclose(self) -> None:
        """Abort all connections."""
        ...


class HttpConnectionPool:
    """Connection pool for one model server. Relative paths start at `base`, "http(s)://host[:port]/path".

    headers: credentials and the like, sent with each request but never to another origin. client: the settings to use
    instead of the node's. returns_redirects: a redirect that cannot be followed is a response, not an error.
    Raises ConfigError for an invalid URL.
    """

    def __init__(
        self,
        base: str,
        headers: Mapping[str, str],
        *,
        connect_timeout_s: float = 5.0,
        client: ClientSettings | None = None,
        returns_redirects: bool = False,
    ) -> None:
        url = _parse(base)
        if url is None:
            raise ConfigError(f"{hide_in_text(base)!r} is not a valid model server URL; use http://HOST:PORT/v1")
        self._url = url
        self.origin = f"{url.scheme}://{url.netloc}"
        self.path = url.path.rstrip("/")
        self._base = self.origin + self.path
        self._credentials = _validated(headers)
        self._connect_timeout_s = connect_timeout_s
        self._client = client
        self._returns_redirects = returns_redirects
        is_plain = _is_plain_and_direct(url) if client is None else url.scheme == "http" and client.proxy is None
        self._plain = PlainTransport(url, connect_timeout_s) if is_plain else None
        self._httpx: HttpTransport | None = None
        self._loading = asyncio.Lock()
        self._closed = False

    def post(self, path: str, body: bytes, headers: Mapping[str, str] | None = None) -> Awaitable[UpstreamResponse]:
        """Send a POST request. Return when a stream begins, or else with the full body.

        Raises Unreachable, MeshTimeout (connect timeout), TooLarge, ConfigError (proxy settings), or RemoteError
        (`code` "broken_off" or "bad_answer"). Cancellation closes the connection.
        """
        return self._request(
            "POST", self._url_of(path), {**_HEADERS, **_validated(headers)} if headers else _HEADERS, body
        )

    def forward(
        self, target: str, body: bytes, headers: Mapping[str, str], *, method: str = "POST"
    ) -> Awaitable[UpstreamResponse]:
        """Send another client's request, like `post`. target: its exact path and query.

        Any of its headers may be a credential, so none goes to another origin.
        """
        return self._request(method, self.origin + target, _HEADERS, body, _validated(headers))

    async def get(self, path: str, headers: Mapping[str, str] | None = None) -> UpstreamResponse:
        """Send a GET request; redirects are not followed. Raises the same errors as `post`."""
        return await self._request("GET", self._url_of(path), {**_HEADERS, **(headers or {})}, b"")

    async def is_reachable(self) -> bool:
        """Probe the server with a free request; any status below 500 counts as healthy, as does 501 (no such route)."""
        try:
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                status = (await self.get("models")).status
        except MeshError, TimeoutError:
            return False
        return status < 500 or status == 501

    async def aclose(self) -> None:
        """Abort all connections. Further requests raise `Unreachable`."""
        self._closed = True
        for transport in (self._plain, self._httpx):
            if transport is not None:
                await transport.aclose()

    def _url_of(self, path: str) -> str:
        url = self.origin + path if path.startswith("/") else f"{self._base}/{path}"
        return url + ("&" if "?" in path else "?") + self._url.query if self._url.query else url

    async def _request(
        self, method: str, url: str, headers: Mapping[str, str], body: bytes, private: Mapping[str, str] | None = None
    ) -> UpstreamResponse:
        credentials = self._credentials if private is None else private
        fits_plain = private is None or (method in ("GET", "POST") and _PLAIN_HEADERS.isdisjoint(private))
        for _ in range(MAX_REDIRECTS + 1):
            plain = self._plain if fits_plain and url.startswith(self.origin + "/") else None
            transport = plain or self._httpx or await self._load_httpx()
            if self._closed:
                raise Unreachable(f"{self.origin} is no longer offered here")
            response = await transport.request(method, url, {**headers, **credentials}, body)
            if method == "GET" or not 300 <= response.status < 400:
                return response
            mark_reached(a_model=False)
            try:
                target = self._redirect_target(url, response)
            except RemoteError:
                if self._returns_redirects:
                    return response
                raise
            url = target.geturl()
            if not _is_same_server(self._url, target):
                credentials = {}
        raise RemoteError(f"{self.origin} redirected more than {MAX_REDIRECTS} times; check `base`", code="bad_answer")

    def _redirect_target(self, url: str, response: UpstreamResponse) -> SplitResult:
        """Return a redirect's target. Raises RemoteError if following it would drop the body or TLS."""
        location = response.headers.get("location")
        target = _parse(location, relative_to=url) if location else None
        keeps_body = response.status in (307, 308)
        if target is not None and keeps_body and (target.scheme == "https" or url.startswith("http:")):
            return target
        where = "an invalid URL" if target is None else f"{target.scheme}://{target.netloc}{target.path}"
        raise RemoteError(
            f"{self.origin} redirects to {where} ({response.status}); set `base` to the API's final URL",
            code="bad_answer",
        )

    async def _load_httpx(self) -> HttpTransport:
        mark_reached(a_model=False)
        async with self._loading:
            if self._httpx is None:  # importing it and loading certificates would stall the event loop
                self._httpx = await asyncio.to_thread(_httpx_transport, self._connect_timeout_s, self._client)
            return self._httpx


def _httpx_transport(connect_timeout_s: float, client: ClientSettings | None) -> HttpTransport:
    from meshnode.models.http_client.httpx_transport import HttpxTransport

    return HttpxTransport(connect_timeout_s, client)


def _parse(text: str, relative_to: str = "") -> SplitResult | None:
    try:
        url = urlsplit(urljoin(relative_to, text))
        is_valid = url.scheme in ("http", "https") and url.hostname and url.username is None and url.port != 0
    except ValueError:
        return None
    return url if is_valid else None


def _is_same_server(base: SplitResult, target: SplitResult) -> bool:
    """Return whether a redirect stays on the origin, or upgrades it to HTTPS on the default port."""
    before, after = ((url.scheme, url.port or (443 if url.scheme == "https" else 80)) for url in (base, target))
    return base.hostname == target.hostname and (before == after or (before, after) == (("http", 80), ("https", 443)))


def _is_plain_and_direct(url: SplitResult) -> bool:
    """Return whether a URL needs neither TLS nor a proxy. A proxy could not reach this host's loopback servers."""
    if url.scheme != "http" or job_hook() is not None:  # inside a job, only httpx is hooked
        return False
    try:
        address = ip_address(url.hostname or "")
        is_local = address.is_loopback or address.is_unspecified
    except ValueError:
        is_local = url.hostname == "localhost"
    return is_local or not getproxies().keys() & {"http", "all"} or bool(proxy_bypass(url.netloc))


def _validated(headers: Mapping[str, str]) -> Mapping[str, str]:
    for name, value in headers.items():
        if "\n" in name + value or "\r" in name + value:
            raise ConfigError(f"header {name} must not contain line breaks")
    return headers
