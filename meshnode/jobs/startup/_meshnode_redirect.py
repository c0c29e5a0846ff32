"""Decides which HTTP requests go to the job's gateway instead of their own server.

A redirected request keeps its method, headers and body. The header `x-meshnode-target` adds its URL, and how its client
would have connected, so that the gateway can send it on in the same way.
"""

from __future__ import annotations

import contextvars
import errno
import functools
import ipaddress
import json
import os
import re
import socket
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Any, NamedTuple
from urllib.parse import quote, urlsplit

if __package__:  # the node imports the constants
    from meshnode.jobs.startup._meshnode_apis import is_upload_path, may_be_model_path, recognize
else:
    from _meshnode_apis import (  # type: ignore[import-not-found,no-redef] # top-level
        is_upload_path,
        may_be_model_path,
        recognize,
    )

GATEWAY_VARIABLE = "_MESHNODE_JOB_GATEWAY"  # its URL, ending in the attempt's key
DIRECT_VARIABLE = "_MESHNODE_JOB_DIRECT"
ECONOMY_VARIABLE = "_MESHNODE_JOB_ECONOMY"
MAX_UPLOAD_VARIABLE = "_MESHNODE_JOB_MAX_UPLOAD"  # in bytes
ROUTE = "to"
TARGET_HEADER = "x-meshnode-target"
CHECK_HEADER = "x-meshnode-check"  # "own", "vacant" or "send": a question about the target, answered by 200 or 403
SIZE_QUESTION = "size"  # a further one, which is followed by a key and a value; see `first_size`
BYPASS_QUESTION = "bypass"  # another, which is followed by a message; see `may_bypass`
RUN_HEADER = "x-meshnode-run"
TIMEOUT_HEADER = "x-meshnode-timeout"  # the seconds after which the client gives up
STATELESS_HEADER = "x-meshnode-stateless"  # no later request will continue this response by its id
UNREACHABLE_HEADER = "x-meshnode-unreachable"  # in a response: the client must raise its connection error
#: Ollama's routes that describe its models. Clients call them before their first request.
_OLLAMA_CATALOG = re.compile(r"/api/(?:tags|show|version|ps|pull)$")
_OLLAMA_PORT = 11434
_PROBE_S = 0.2
_VERSIONED = re.compile(r"/v\d")

GATEWAY = os.environ.get(GATEWAY_VARIABLE, "")
_GATEWAY_ORIGIN = GATEWAY.rpartition("/")[0] + "/"
_DIRECT = os.environ.get(DIRECT_VARIABLE, "").split()
_MAX_UPLOAD = int(os.environ.get(MAX_UPLOAD_VARIABLE, "-1"))
#: The base URLs of meshnode's other gateways, which pass requests on to the job's: those of its clients.
own_gateways = {os.environ.get("_MESHNODE_MODELS_BASE") or _GATEWAY_ORIGIN}
_listening: set[tuple[str, int]] = set()
_model_servers: set[str] = set()
#: The run within the job, such as an evaluation, whose own budget applies to the current request.
inner_run: contextvars.ContextVar[str] = contextvars.ContextVar("meshnode_inner_run", default="")


class Redirect(NamedTuple):
    """The URL to use, and the headers to add."""

    url: str
    headers: dict[str, str]


def is_loopback(host: str) -> bool:
    """Return whether a host name means this machine."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host == "localhost" or host.endswith(".localhost")
    return address.is_loopback or address.is_unspecified


def is_this_host(host: str) -> bool:
    """Return whether a host name is a loopback address or this machine's name."""
    return is_loopback(host) or host == socket.gethostname().lower()


def is_direct(url: str, exempt: Collection[str]) -> bool:
    """Return whether `--direct` exempts a URL: by its host, a parent domain or its host and port, and any path."""
    parts = urlsplit(url)
    host, port = parts.hostname or "", parts.port or (443 if parts.scheme == "https" else 80)
    names = (host, *(("localhost", "127.0.0.1") if is_loopback(host) else ()))
    servers = [
        one.lower() for one, _, path in (one.partition("/") for one in exempt) if parts.path[1:].startswith(path)
    ]
    return any(one in (name, f"{name}:{port}") or name.endswith(f".{one}") for one in servers for name in names)


def is_candidate(method: str, url: str, content_type: str, length: str = "") -> bool:
    """Return whether `redirect` must see a request, which needs its whole body. Checks any other POST.

    length: its Content-Length, if that is known.
    """
    if not GATEWAY or not url.startswith(("http://", "https://")):
        return False
    is_post, is_form = method.upper() == "POST", content_type.startswith("multipart/")
    try:
        if url.startswith(_GATEWAY_ORIGIN):
            return is_post and not is_form and url != f"{GATEWAY}/{ROUTE}"
        if url.startswith(tuple(own_gateways)) or is_direct(url, _DIRECT):
            return False
        if not is_post:
            return is_catalog(url)
        path = urlsplit(url).path
        if is_upload_path(path):
            return int(length or 0) <= _MAX_UPLOAD
        may_name_model = "json" in content_type and (not path.strip("/") or _VERSIONED.search(path))
        if not is_form and (may_name_model or (path.strip("/") and may_be_model_path(path)) or is_catalog(url)):
            return True
        _check_unknown_post(url, b"")
        return False
    except ValueError:  # the client reports the invalid URL
        return False


def redirect(url: str, body: bytes, connection: Callable[[], dict[str, Any]], timeout: Any) -> Redirect | None:
    """Return where to send a candidate, or None to leave it alone. connection: returns the client's settings."""
    from _meshnode_callers import labels  # type: ignore[import-not-found] # top-level in a job

    run = {RUN_HEADER: inner_run.get()} if inner_run.get() else {}
    if isinstance(timeout, (int, float)):  # otherwise the client has none, or a placeholder for its default
        run[TIMEOUT_HEADER] = str(timeout)
    if url.startswith(_GATEWAY_ORIGIN):
        return Redirect(url, {**labels(body), **run})
    parts = urlsplit(url)
    is_model = recognize(url, parts.path, body) is not None
    is_upload = is_upload_path(parts.path) and len(body) <= _MAX_UPLOAD
    if not (is_model or is_upload or is_catalog(url)):
        _check_unknown_post(url, body)
        return None
    host = parts.hostname or ""
    is_vacant = is_loopback(host) and not _is_listening(host, parts.port or (443 if parts.scheme == "https" else 80))
    if (is_upload and is_vacant) or not (is_model or is_upload or is_vacant):
        return None
    if not is_vacant and is_this_host(host) and _check("own", f"{parts.scheme}://{parts.netloc}"):
        return None
    if is_model and is_loopback(host) and "_MESHNODE_JOB_WORKER" in os.environ:  # it means the job's host
        is_vacant = _check("vacant", f"{parts.scheme}://{parts.netloc}")
    _model_servers.add(parts.netloc)
    target = {"url": url, "is_vacant": is_vacant, "client": connection()}
    headers = {**(labels(body) if is_model else {}), **run, TARGET_HEADER: json.dumps(target)}
    return Redirect(f"{GATEWAY}/{ROUTE}", headers)


def _check_unknown_post(url: str, body: bytes) -> None:
    """Wait for the gateway's permission. If it pauses the job instead, this process is stopped meanwhile."""
    model = ""
    with suppress(ValueError, LookupError, TypeError, RecursionError):
        model = str(json.loads(body)["model"])[:200] if b'"model"' in body else ""
    if not _check("send", quote(url.partition("?")[0][:2000], safe=":/@%[]"), model, len(_model_servers)):
        raise ConnectionRefusedError(errno.ECONNREFUSED, "the job's budget cannot cover this request; see --direct")


@functools.lru_cache(1024)
def _check(question: str, url: str, model: str = "", _known_servers: int = 0) -> bool:
    """Ask the gateway about a URL; see `server_checks`."""
    return _ask(question, url, model)[9:12] == b"200"


def may_bypass(problem: str) -> bool:
    """Return whether a client may run without its hook. Under a budget, the gateway stops the job with `problem`."""
    return _check(f"{BYPASS_QUESTION} {problem}", "http://localhost/")


def first_size(key: bytes, value: Any) -> Any:
    """See `JobSizes`. Blocks."""
    reply = _ask(f"{SIZE_QUESTION} {key.hex()} {json.dumps(value)}", "http://localhost/", "")
    return json.loads(reply.partition(b"\r\n\r\n")[2]).get("value")


def _ask(question: str, url: str, model: str) -> bytes:
    """Return the gateway's whole response. A plain socket, because the HTTP clients are hooked."""
    to, target = urlsplit(GATEWAY), json.dumps({"url": url, "model": model})
    head = f"GET {to.path}/{ROUTE} HTTP/1.1", f"host: {to.netloc}", f"{CHECK_HEADER}: {question}"
    with socket.create_connection((to.hostname, to.port or 80), None) as connection, connection.makefile("rb") as reply:
        connection.sendall("\r\n".join([*head, f"{TARGET_HEADER}: {target}", "connection: close", "", ""]).encode())
        response = reply.read()
    if response[9:12] not in (b"200", b"403"):  # which must not be cached
        raise ConnectionRefusedError(errno.ECONNREFUSED, "the job's gateway could not check this request")
    return response


def is_catalog(url: str) -> bool:
    """Return whether a URL asks a local Ollama about itself or its models."""
    parts = urlsplit(url)
    is_usual_port = parts.port == _OLLAMA_PORT and parts.path in ("", "/", "/v1/models")
    return bool(is_usual_port or _OLLAMA_CATALOG.match(parts.path)) and is_loopback(parts.hostname or "")


def _is_listening(host: str, port: int) -> bool:
    """Return whether a local server is, or ever was, at this address. If it dies, no other model takes its place."""
    if (host, port) not in _listening:
        try:
            socket.create_connection((host, port), _PROBE_S).close()
        except socket.timeout:
            pass  # its backlog is full
        except OSError:
            return False
        _listening.add((host, port))
    return True
