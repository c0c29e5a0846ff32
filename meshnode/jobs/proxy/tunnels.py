"""Connects to a host as the command would have without the proxy, and relays bytes without reading them."""

from __future__ import annotations

import asyncio
from base64 import b64encode
from contextlib import suppress
from typing import NamedTuple
from urllib.parse import SplitResult, unquote, urlsplit

from socksio import SOCKSError, socks5

from meshnode.core.addresses import join_address
from meshnode.errors import Unreachable
from meshnode.models.http_client.client_settings import ClientSettings

CONNECT_TIMEOUT_S = 30.0
CHUNK_BYTES = 64 << 10
_PROXY_PORTS = {"http": 80, "https": 443, "socks5": 1080, "socks5h": 1080}


class Stream(NamedTuple):
    """Both directions of a connection."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter


def basic_credentials(url: SplitResult) -> str:
    """Return the value of Proxy-Authorization for a proxy's URL."""
    return "Basic " + b64encode(f"{unquote(url.username or '')}:{unquote(url.password or '')}".encode()).decode()


async def open_tunnel(host: str, port: int) -> Stream:
    """Connect through the user's own proxy, unless there is none or the host is exempt. Raises Unreachable."""
    settings = ClientSettings.of_environment(f"https://{join_address(host, port)}")
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            if settings.proxy is None:
                return Stream(*await asyncio.open_connection(host, port))
            return await _through(urlsplit(settings.proxy), settings, host, port)
    except (OSError, ValueError, EOFError, asyncio.LimitOverrunError, SOCKSError) as error:
        route = "" if settings.proxy is None else " through your proxy"
        raise Unreachable(f"cannot reach {join_address(host, port)}{route}: {str(error) or 'timed out'}") from None


async def _through(proxy: SplitResult, settings: ClientSettings, host: str, port: int) -> Stream:
    if proxy.scheme not in _PROXY_PORTS:
        raise ValueError(f"its URL must start with one of {', '.join(_PROXY_PORTS)}")
    tls = await asyncio.to_thread(settings.tls_context) if proxy.scheme == "https" else None
    stream = Stream(*await asyncio.open_connection(proxy.hostname, proxy.port or _PROXY_PORTS[proxy.scheme], ssl=tls))
    try:
        if proxy.scheme.startswith("socks"):
            await _request_socks(stream, proxy, host, port)
        else:
            await _request_http(stream, proxy, host, port)
    except BaseException:
        stream.writer.close()
        raise
    return stream


async def _request_http(stream: Stream, proxy: SplitResult, host: str, port: int) -> None:
    address = join_address(host, port)
    credentials = f"Proxy-Authorization: {basic_credentials(proxy)}\r\n" if proxy.username else ""
    stream.writer.write(f"CONNECT {address} HTTP/1.1\r\nHost: {address}\r\n{credentials}\r\n".encode())
    status = (await stream.reader.readuntil(b"\r\n\r\n"))[9:12].decode()
    if not status.startswith("2"):
        raise ConnectionRefusedError(f"it responded with {status}")


async def _request_socks(stream: Stream, proxy: SplitResult, host: str, port: int) -> None:
    connection, methods = socks5.SOCKS5Connection(), socks5.SOCKS5AuthMethod

    async def send(request: socks5.SOCKS5RequestType | socks5.SOCKS5UsernamePasswordRequest) -> object:
        connection.send(request)
        stream.writer.write(connection.data_to_send())
        return connection.receive_data(await stream.reader.read(CHUNK_BYTES))

    await send(
        socks5.SOCKS5AuthMethodsRequest([methods.USERNAME_PASSWORD if proxy.username else methods.NO_AUTH_REQUIRED])
    )
    if proxy.username:
        user, password = (unquote(one or "").encode() for one in (proxy.username, proxy.password))
        await send(socks5.SOCKS5UsernamePasswordRequest(user, password))
    reply = await send(socks5.SOCKS5CommandRequest.from_address(socks5.SOCKS5Command.CONNECT, (host, port)))
    if not isinstance(reply, socks5.SOCKS5Reply) or reply.reply_code != socks5.SOCKS5ReplyCode.SUCCEEDED:
        raise ConnectionRefusedError("it refused the connection")


async def relay(client: Stream, server: Stream) -> None:
    """Copy bytes in both directions until the server has finished, or either side fails."""

    async def upload() -> None:
        await _copy(client.reader, server.writer)
        with suppress(OSError, RuntimeError):  # uvloop's error for a closed transport
            is_half_closed = server.writer.can_write_eof() and not client.writer.is_closing()
            if is_half_closed:
                server.writer.write_eof()
            else:
                server.writer.close()

    uploading = asyncio.create_task(upload())
    try:
        await _copy(server.reader, client.writer)
    finally:
        uploading.cancel()


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(OSError):
        while (data := await reader.read(CHUNK_BYTES)) and not writer.is_closing():
            writer.write(data)
            await writer.drain()
