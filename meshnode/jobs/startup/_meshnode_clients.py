"""Hooks the usual HTTP clients, so that `_meshnode_redirect` sees their requests.

Each hook is below its client's signing and retries, and above its connections. Other requests pass through unchanged.
"""

from __future__ import annotations

import copy
import errno
import os
import socket
from collections.abc import Callable
from functools import partial
from typing import Any
from urllib.parse import unquote, urlsplit

from _meshnode_hooks import patch_dspy, warn, wrap  # type: ignore[import-not-found] # top-level in a job
from _meshnode_redirect import (  # type: ignore[import-not-found] # top-level in a job
    ECONOMY_VARIABLE,
    GATEWAY,
    STATELESS_HEADER,
    UNREACHABLE_HEADER,
    is_candidate,
    may_bypass,
    redirect,
)

_MAX_INLINE_CERTIFICATES = 16 << 10  # characters, which must fit into a header
_ECONOMY_STRAGGLER_S = 3600
_GRPC_MODEL_HOSTS = ("aiplatform.googleapis.com", "generativelanguage.googleapis.com", "api.x.ai")


# How a client would have connected. The fields are those of `meshnode.models.http_client.client_settings`.


def _note_authorities(load: Callable[..., Any], context: Any, *args: Any, **kwargs: Any) -> None:
    load(context, *args, **kwargs)
    given = {**dict(zip(("cafile", "capath", "cadata"), args)), **kwargs}
    text = given.get("cadata")
    is_inline = isinstance(text, str) and len(text) < _MAX_INLINE_CERTIFICATES
    found = [_path(given.get("cafile")), _path(given.get("capath")), text if is_inline else None]
    if found not in (noted := vars(context).setdefault("_meshnode_authorities", [])):
        noted.append(found)


def _note_certificate(
    load: Callable[..., Any], context: Any, certfile: Any, keyfile: Any = None, password: Any = None
) -> None:
    load(context, certfile, keyfile, password)
    secret = os.fsdecode(password) if isinstance(password, (str, bytes)) else None
    vars(context)["_meshnode_certificate"] = [_path(certfile), _path(keyfile), secret]


def _note_defaults(load: Callable[..., Any], context: Any) -> None:
    load(context)
    vars(context)["_meshnode_has_defaults"] = True


def _path(given: Any) -> str | None:
    return os.path.abspath(os.fsdecode(given)) if given else None


def _settings(url: str, context: Any, proxy: Any, authorities: Any = (), certificate: Any = None) -> dict[str, Any]:
    """Describe a client. context: its SSLContext, False for no verification, or anything else for the default."""
    found: dict[str, Any] = {"proxy": _proxy(url, proxy)}
    if url.startswith("https"):
        import ssl

        inner = getattr(context, "_ctx", None)  # truststore's, which also trusts the system's authorities
        noted = getattr(inner or context, "__dict__", {})
        trusted = [*noted.get("_meshnode_authorities", ()), *([_path(one) for one in row] for row in authorities)]
        trusted = [row for row in trusted if any(row)]
        if not trusted or inner is not None or noted.get("_meshnode_has_defaults"):
            trusted.append([*ssl.get_default_verify_paths()[:2], None])
        found["verifies"] = context is not False and getattr(context, "verify_mode", None) != ssl.CERT_NONE
        found["authorities"] = trusted
        found["certificate"] = certificate or noted.get("_meshnode_certificate")
    return found


def _proxy(url: str, own: Any) -> str | None:
    """Return the proxy's URL. own: the client's, True for the environment's, or None."""
    if not own:
        return None
    from urllib.request import getproxies, proxy_bypass

    parts, proxies = urlsplit(url), getproxies()
    usual = proxies.get(parts.scheme) or proxies.get("all")
    if own is True:
        return None if proxy_bypass(parts.netloc) else usual
    # Clients keep the credentials apart from the URL.
    exported, used = urlsplit(usual or ""), urlsplit(str(own))
    is_same = exported.hostname == used.hostname and len({exported.port, used.port} - {None}) < 2
    return usual if usual and is_same else str(own)


def _text(value: Any) -> str:
    return os.fsdecode(value) if isinstance(value, bytes) else str(value)


def _header(headers: Any, name: str) -> str:
    pairs = headers.items() if hasattr(headers, "items") else headers or ()
    return next((_text(value) for key, value in pairs if os.fsdecode(key).lower() == name), "")


def _joined(body: Any) -> bytes:
    """Read a body that is bytes, a string, a file or an iterable."""
    body = body.read() if hasattr(body, "read") else body
    if isinstance(body, (bytes, bytearray, memoryview, str)):
        return body.encode() if isinstance(body, str) else bytes(body)
    return b"".join(map(_joined, body or ()))


def _refused(reason: str) -> OSError:
    return ConnectionRefusedError(errno.ECONNREFUSED, unquote(reason))


# httpx, which the SDKs of OpenAI, Anthropic, Google, Mistral, Cohere, Hugging Face and Ollama use.


def _is_httpx_candidate(transport: Any, request: Any) -> bool:
    is_local_socket = getattr(getattr(transport, "_pool", None), "_uds", None)
    return not is_local_socket and is_candidate(
        request.method, str(request.url), request.headers.get("content-type", ""), request.headers.get("content-length")
    )


def _httpx_route(package: Any, kind: str, transport: Any, request: Any) -> tuple[Any, Any]:
    """Return the transport and the request to use. The body has been read."""
    url, pool = str(request.url), getattr(transport, "_pool", None)
    proxy = getattr(pool, "_proxy_url", None)
    settings = partial(_settings, url, getattr(pool, "_ssl_context", None), proxy and bytes(proxy).decode())
    moved = redirect(url, request.content, settings, request.extensions.get("timeout", {}).get("read"))
    if moved is None:
        return transport, request
    headers = request.headers.copy()
    headers.pop("transfer-encoding", None)
    headers.update(moved.headers)
    if proxy is not None:
        if "_meshnode_direct" not in vars(transport):
            transport._meshnode_direct = getattr(package, kind)(verify=False)
        transport = transport._meshnode_direct
    changed = {"headers": headers, "content": request.content, "extensions": request.extensions}
    return transport, package.Request(request.method, moved.url, **changed)


def _httpx(name: str, send: Callable[..., Any], transport: Any, request: Any) -> Any:
    if not _is_httpx_candidate(transport, request):
        return send(transport, request)
    request.read()
    response = send(*_httpx_route(__import__(name), "HTTPTransport", transport, request))
    if UNREACHABLE_HEADER in response.headers:
        response.close()
        raise __import__(name).ConnectError(unquote(response.headers[UNREACHABLE_HEADER]))
    return response


async def _httpx_async(name: str, send: Callable[..., Any], transport: Any, request: Any) -> Any:
    if not _is_httpx_candidate(transport, request):
        return await send(transport, request)
    await request.aread()
    response = await send(*_httpx_route(__import__(name), "AsyncHTTPTransport", transport, request))
    if UNREACHABLE_HEADER in response.headers:
        await response.aclose()
        raise __import__(name).ConnectError(unquote(response.headers[UNREACHABLE_HEADER]))
    return response


# aiohttp, which LiteLLM and lm-evaluation-harness use.


async def _aiohttp(send: Callable[..., Any], session: Any, method: str, str_or_url: Any, **options: Any) -> Any:
    import aiohttp

    url, data, headers = session._build_url(str_or_url), options.get("data"), options.get("headers") or {}
    is_json = options.get("json") is not None
    kind = (
        "application/json" if is_json else _header(headers, "content-type") or _header(session.headers, "content-type")
    )
    is_form = isinstance(data, (dict, list, tuple, aiohttp.FormData, aiohttp.MultipartWriter))
    kind = "multipart/" if is_form else kind
    if not isinstance(session.connector, aiohttp.TCPConnector) or not is_candidate(method, str(url), kind):
        return await send(session, method, str_or_url, **options)
    if is_json:
        body = _joined(session._json_serialize(options["json"]))
    elif is_form:  # an upload, which aiohttp itself encodes
        form = aiohttp.FormData(data) if isinstance(data, (dict, list, tuple)) else data
        options["data"] = form() if isinstance(form, aiohttp.FormData) else form
        size = options["data"].size
        if size is None or not is_candidate(method, str(url), kind, str(size)):
            return await send(session, method, str_or_url, **options)
        body = b""
    elif isinstance(data, aiohttp.Payload):
        body = _joined(data._value) if isinstance(data, aiohttp.BytesPayload) else b""
    elif data is not None and hasattr(data, "__aiter__"):
        body = options["data"] = b"".join([chunk async for chunk in data])
    else:
        body = _joined(data)
        options["data"] = data if data is None or isinstance(data, str) else body
    whole = str(url.update_query(options.get("params") or {}).with_user(None))
    context = options.get("ssl") if options.get("ssl") not in (None, True) else session.connector._ssl
    proxy = options.get("proxy") or getattr(session, "_default_proxy", None) or session.trust_env
    settings = partial(_settings, whole, options.get("verify_ssl") is not False and context, proxy)
    limit = options.get("timeout") or session.timeout
    moved = redirect(whole, body, settings, getattr(limit, "sock_read", None) or getattr(limit, "total", limit))
    if moved is None:
        return await send(session, method, str_or_url, **options)
    pairs = [*(headers.items() if hasattr(headers, "items") else headers), *moved.headers.items()]
    direct = copy.copy(session)  # shares the connector, which only the session itself may close
    direct._base_url = direct._default_proxy = None
    direct._trust_env = False
    try:
        to = type(url)(moved.url).with_user(url.user).with_password(url.password)
        response = await send(direct, method, to, **{**options, "headers": pairs, "params": None, "proxy": None})
    except aiohttp.ClientResponseError as error:  # with `raise_for_status`
        if UNREACHABLE_HEADER not in (error.headers or ()):
            raise
        response = error
    finally:
        direct._connector = None
    if UNREACHABLE_HEADER in response.headers:
        raise aiohttp.ClientOSError(*_refused(response.headers[UNREACHABLE_HEADER]).args)
    return response


# urllib3, which requests and boto3 use.


def _urllib3(
    send: Callable[..., Any],
    pool: Any,
    method: str,
    url: str,
    body: Any = None,
    headers: Any = None,
    *args: Any,
    **options: Any,
) -> Any:
    import urllib3

    host = f"[{pool.host}]" if ":" in pool.host and "[" not in pool.host else pool.host
    port = "" if pool.port in (None, {"http": 80, "https": 443}.get(pool.scheme)) else f":{pool.port}"
    whole = f"{pool.scheme}://{host}{port}{url}" if url.startswith("/") else url
    given = pool.headers if headers is None else headers
    length = _header(given, "content-length")
    if "_meshnode_gateway" in vars(pool) or not is_candidate(method, whole, _header(given, "content-type"), length):
        return send(pool, method, url, body, headers, *args, **options)
    content = _joined(body)
    body = body if body is None or isinstance(body, str) else content

    def settings() -> dict[str, Any]:
        known = vars(pool)
        context = known.get("cert_reqs") not in ("CERT_NONE", "NONE", 0) and pool.conn_kw.get("ssl_context")
        authorities = [(known.get("ca_certs"), known.get("ca_cert_dir"), None)]
        own = known.get("cert_file") and [_path(pool.cert_file), _path(pool.key_file), known.get("key_password")]
        return _settings(whole, context, pool.proxy and pool.proxy.url, authorities, own)

    limit = options.get("timeout")
    limit = limit if isinstance(limit, (int, float, urllib3.Timeout)) else pool.timeout
    moved = redirect(whole, content, settings, getattr(limit, "total", None) or getattr(limit, "_read", limit))
    if moved is None:
        return send(pool, method, url, body, headers, *args, **options)
    to = urlsplit(moved.url)
    if "_meshnode_direct" not in vars(pool):
        direct = urllib3.HTTPConnectionPool(
            to.hostname, to.port, timeout=pool.timeout, retries=pool.retries, maxsize=256
        )
        vars(direct)["_meshnode_gateway"], pool._meshnode_direct = True, direct
    path = moved.url[len(f"http://{to.netloc}") :]
    response = send(pool._meshnode_direct, method, path, body, {**given, **moved.headers}, *args, **options)
    if UNREACHABLE_HEADER in response.headers:
        response.close()
        reason = urllib3.exceptions.NewConnectionError(pool, unquote(response.headers[UNREACHABLE_HEADER]))
        raise urllib3.exceptions.MaxRetryError(pool, url, reason)
    return response


# http.client, which urllib.request uses. It sends a request in pieces, so a candidate is held until it is complete.


def _putrequest(
    putrequest: Callable[..., Any], connection: Any, method: str, url: str, *args: Any, **kwargs: Any
) -> None:
    vars(connection).pop("_meshnode_held", None)
    putrequest(connection, method, url, *args, **kwargs)
    if hasattr(connection, "is_verified"):  # urllib3's
        return
    tunnel = connection._tunnel_host
    host, port = (tunnel, connection._tunnel_port) if tunnel else (connection.host, connection.port)
    host = f"[{host}]" if ":" in host else host
    origin = f"{'https' if hasattr(connection, '_context') else 'http'}://{host}"
    is_path = not url.startswith("http")
    whole = f"{origin}{'' if port == connection.default_port else f':{port}'}{url}" if is_path else url
    if is_candidate(method, whole, "application/json" if method == "POST" else ""):
        proxy = f"http://{connection.host}:{connection.port}" if tunnel or not is_path else None
        connection._meshnode_held = (whole, proxy, [])


def _send(send: Callable[..., Any], connection: Any, data: Any) -> None:
    if "_meshnode_held" in vars(connection):
        connection._meshnode_held[2].append(_joined(data))
    else:
        send(connection, data)


def _getresponse(getresponse: Callable[..., Any], connection: Any) -> Any:
    if "_meshnode_held" not in vars(connection):
        return getresponse(connection)
    url, proxy, pieces = vars(connection).pop("_meshnode_held")
    head, _, payload = b"".join(pieces).partition(b"\r\n\r\n")
    first, *lines = head.split(b"\r\n")
    body = _dechunked(payload) if b"transfer-encoding: chunked" in head.lower() else payload
    moved = redirect(
        url, body, partial(_settings, url, getattr(connection, "_context", None), proxy), connection.timeout
    )
    if moved is None:
        connection.send(b"".join(pieces))
        return getresponse(connection)
    to = urlsplit(moved.url)
    lines = [line for line in lines if not line.lower().startswith(b"connection:")]
    lines += [f"{name}: {value}".encode() for name, value in {**moved.headers, "connection": "close"}.items()]
    first = f"{first.split()[0].decode()} {moved.url[len(f'http://{to.netloc}') :]} HTTP/1.1".encode()
    if connection.sock is not None:
        connection.sock.close()
    connection.sock = socket.create_connection((to.hostname, to.port), connection.timeout)
    connection.sock.sendall(b"\r\n".join([first, *lines, b"", payload]))
    response = getresponse(connection)  # which takes over the socket
    if response.getheader(UNREACHABLE_HEADER):
        response.close()
        raise _refused(response.getheader(UNREACHABLE_HEADER))
    return response


def _dechunked(payload: bytes) -> bytes:
    chunks, at = [], 0
    while (end := payload.find(b"\r\n", at)) > at and (size := int(payload[at:end].partition(b";")[0], 16)):
        chunks.append(payload[end + 2 : end + 2 + size])
        at = end + 4 + size
    return b"".join(chunks)


def _urllib(do_open: Callable[..., Any], handler: Any, kind: Any, request: Any, **options: Any) -> Any:
    """Report a failed connection as urllib does, although a held request connects later than it expects."""
    from urllib.error import URLError

    try:
        return do_open(handler, kind, request, **options)
    except (ConnectionRefusedError, socket.gaierror) as error:
        raise URLError(error) from None


# DSPy's own client, and clients that cannot be hooked.


def _dspy(send: Callable[..., Any], transport: Any, request: Any) -> Any:
    if is_candidate(request.method, request.url, _header(request.headers, "content-type")):
        known = vars(transport)
        context, proxy = known.get("_verify") is not False and None, known.get("_proxy") or known.get("_trust_env")
        authorities = [(known.get("_ca_bundle"), None, None)]
        settings = partial(_settings, request.url, context, proxy, authorities)
        timeout = getattr(request, "read_timeout", None) or known.get("_read_timeout")
        moved = redirect(request.url, request.body, settings, timeout)
        if moved is not None:
            request = copy.copy(request)
            object.__setattr__(request, "url", moved.url)
            object.__setattr__(request, "headers", [*request.headers, *moved.headers.items(), (STATELESS_HEADER, "1")])
    return send(transport, request)


def _refuse_or_warn(problem: str) -> None:
    if not may_bypass(problem):
        raise ImportError(problem)
    warn(problem)


def _dspy_parallel(execute: Callable[..., Any], executor: Any, *args: Any, **kwargs: Any) -> Any:
    """Keep DSPy from running an example again, and paying twice, because its request is queued at a flex tier."""
    if getattr(executor, "timeout", 0) > 0:
        executor.timeout = max(executor.timeout, _ECONOMY_STRAGGLER_S)
    return execute(executor, *args, **kwargs)


def _grpc(connect: Callable[..., Any], target: str, *args: Any, **kwargs: Any) -> Any:
    if any(host in target for host in _GRPC_MODEL_HOSTS):
        warn(f"requests to {target} use gRPC, so they are neither budgeted nor replayed; use the SDK's REST transport")
    return connect(target, *args, **kwargs)


def install() -> None:
    """Hook the clients, each when it is imported."""
    if not GATEWAY:
        return
    wrap("ssl", "SSLContext.load_verify_locations", _note_authorities)
    wrap("ssl", "SSLContext.load_cert_chain", _note_certificate)
    wrap("ssl", "SSLContext.set_default_verify_paths", _note_defaults)
    for name in ("httpx", "httpx2"):
        wrap(name, "HTTPTransport.handle_request", partial(_httpx, name))
        wrap(name, "AsyncHTTPTransport.handle_async_request", partial(_httpx_async, name))
    wrap("aiohttp.client", "ClientSession._request", _aiohttp)
    wrap("urllib3.connectionpool", "HTTPConnectionPool.urlopen", _urllib3)
    wrap("http.client", "HTTPConnection.putrequest", _putrequest)
    wrap("http.client", "HTTPConnection.send", _send)
    wrap("http.client", "HTTPConnection.getresponse", _getresponse)
    wrap("urllib.request", "AbstractHTTPHandler.do_open", _urllib)
    patch_dspy("JOB_REQUESTS", _refuse_or_warn)
    if os.environ.get(ECONOMY_VARIABLE):
        patch_dspy("JOB_ECONOMY")
    for name in ("grpc", "grpc.aio"):
        wrap(name, "secure_channel", _grpc)
