"""Transport built on httpx2, which handles TLS, proxies and compression as the vendors' SDKs do."""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Mapping
from typing import Any

import httpx2
from socksio import SOCKSError

from channels import forks
from meshnode.errors import ConfigError, MeshError, MeshTimeout, RemoteError, TooLarge, Unreachable
from meshnode.models.endpoints.billable import mark_reached
from meshnode.models.http_client.client_settings import ClientSettings
from meshnode.models.http_client.responses import IDLE_S, MAX_BODY_BYTES, UpstreamResponse, is_event_stream
from meshnode.models.responses.sources import Pump

_ERRORS = (httpx2.HTTPError, SOCKSError, OSError)


class HttpxTransport:
    """Pooled connections to any origin. Raises ConfigError for invalid proxy or certificate settings.

    client: the settings to use instead of the node's.
    """

    def __init__(self, connect_timeout_s: float, client: ClientSettings | None = None) -> None:
        for logger in map(logging.getLogger, ("httpx2", "httpcore2")):
            if logger.level == logging.NOTSET:
                logger.setLevel(logging.WARNING)  # they log every request's URL
        self._connect_timeout_s = connect_timeout_s
        self._readers: set[asyncio.Task[None]] = set()
        try:
            own: dict[str, Any] = {}
            if client is not None:
                own = {"proxy": client.proxy, "verify": client.tls_context(), "trust_env": False}
            self._client = httpx2.AsyncClient(
                # `request` limits the time to connect; the endpoint's middleware limits other waits and concurrency.
                timeout=httpx2.Timeout(None),
                limits=httpx2.Limits(max_connections=None, max_keepalive_connections=None, keepalive_expiry=IDLE_S),
                **own,
            )
        except ValueError, httpx2.InvalidURL:
            raise ConfigError("invalid proxy URL; check HTTPS_PROXY, HTTP_PROXY and ALL_PROXY on the node") from None
        except OSError as error:
            raise ConfigError(f"cannot load CA certificates ({error}); check SSL_CERT_FILE on the node") from None

    async def request(self, method: str, url: str, headers: Mapping[str, str], body: bytes) -> UpstreamResponse:
        """Send a request once; see `HttpConnectionPool.post`."""
        is_sent = False
        connecting = asyncio.timeout(self._connect_timeout_s)  # the library's own omits the proxy handshake

        async def trace(event: str, details: Mapping[str, Any]) -> None:
            nonlocal is_sent
            if event.endswith(("connect_tcp.complete", "start_tls.complete")):
                stream = details["return_value"]
                if (connection := stream.get_extra_info("socket")) is not None:
                    forks.own_descriptor(stream, connection.fileno())
            if event.endswith("send_request_body.started") and details["request"].method != b"CONNECT":
                if connecting.expired():
                    raise TimeoutError
                connecting.reschedule(None)
                is_sent = True
                mark_reached(a_model=True)

        mark_reached(a_model=False)
        encoded = {name.encode(): value.encode("latin-1", "replace") for name, value in headers.items()}
        try:
            request = self._client.build_request(
                method, url, headers=encoded, content=body, extensions={"trace": trace}
            )
        except httpx2.InvalidURL as error:
            raise RemoteError(f"the model server's URL is invalid: {error}", code="bad_answer") from None
        origin = f"{request.url.scheme}://{request.url.netloc.decode()}"
        try:
            async with connecting:
                response = await self._client.send(request, stream=True)
        except _ERRORS as error:
            raise (_broken(origin, error) if is_sent else self._connect_error(origin, error)) from None
        status, received = response.status_code, dict(response.headers)
        if not is_event_stream(status, received):
            return UpstreamResponse(status, received, await _read_body(response, origin), None)
        reader = Pump(_StreamedBody(response, origin))
        stream = reader.start()
        self._readers.add(reader.task)
        reader.task.add_done_callback(self._readers.discard)
        return UpstreamResponse(status, received, None, stream)

    async def aclose(self) -> None:
        """Abort all connections."""
        for task in self._readers:
            task.cancel()
        await asyncio.gather(*self._readers, return_exceptions=True)
        await self._client.aclose()

    def _connect_error(self, origin: str, error: BaseException) -> MeshError:
        if isinstance(error, TimeoutError):
            return MeshTimeout(f"{origin}: no connection within {self._connect_timeout_s:g} s")
        if isinstance(error, httpx2.ProxyError | SOCKSError):
            return Unreachable(f"the proxy refused to connect to {origin}: {error}")
        while not isinstance(error, ssl.SSLError) and (cause := error.__cause__ or error.__context__) is not None:
            error = cause
        if isinstance(error, ssl.SSLError):
            return Unreachable(f"{origin}: {getattr(error, 'reason', None) or error}")
        return Unreachable(f"{origin}: {getattr(error, 'strerror', None) or str(error) or 'connection failed'}")


class _StreamedBody:
    def __init__(self, response: httpx2.Response, origin: str) -> None:
        self._chunks = response.aiter_bytes()
        self._origin = origin
        self._response = response

    async def __anext__(self) -> bytes:
        try:
            return await anext(self._chunks)
        except _ERRORS as error:
            raise _broken(self._origin, error) from None

    async def aclose(self) -> None:
        await self._response.aclose()


async def _read_body(response: httpx2.Response, origin: str) -> bytes:
    body = bytearray()
    try:
        async for chunk in response.aiter_bytes():
            body += chunk
            if len(body) > MAX_BODY_BYTES:
                raise TooLarge(f"{origin} responded with more than {MAX_BODY_BYTES} bytes")
    except _ERRORS as error:
        raise _broken(origin, error) from None
    finally:
        await response.aclose()
    return bytes(body)


def _broken(origin: str, error: Exception) -> RemoteError:
    return RemoteError(f"{origin} sent no complete response: {str(error) or 'connection lost'}", code="broken_off")
