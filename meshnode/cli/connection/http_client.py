"""The requests of commands: each goes to a node that can serve its route, and returns JSON or a stream."""

from __future__ import annotations

import http.client
import json
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, TypeAlias
from urllib.parse import quote

from meshnode.cli.common.warning_output import input_warnings, print_warning
from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.core.host.node_client import RESPONSE_TIMEOUT_S, error_from_json, read_json, request
from meshnode.core.host.node_registry import LocalNode
from meshnode.core.run_warnings import HEADER, OMITTED, WARNINGS, sanitized

#: A command's connection, a resolved node, a `--node` value, or None for the default.
NodeTarget: TypeAlias = MeshConnection | LocalNode | str | None

MAX_HEADER_BYTES = 7000  # proxies commonly allow 8 KiB
CHUNK_BYTES = 1 << 20
SILENCE_TIMEOUT_S = 60.0  # for streams; the node sends a line every two seconds
UPLOAD_S = 3600.0  # the node responds only once it has all the data
_JSON = {"Content-Type": "application/json"}

#: The routes that concern the node that serves them. All others are mesh-wide, so any member can serve them.
NODE_ROUTES = frozenset(
    {"/call", "/config", "/health", "/healthz", "/leave", "/metrics", "/readyz", "/reload", "/status", "/tools"}
    | {"/models/check", "/models/keys/shared", "/models/reload", "/security", "/security/reload"}
    | {"/sign-in", "/sign-in/link", "/sign-out"}
)


def program_path(program: str) -> str:
    """Return the route of a program."""
    return f"/programs/{quote(program, safe='', errors='replace')}"


def get(node: NodeTarget, path: str, *, timeout_s: float = RESPONSE_TIMEOUT_S) -> Any:
    """Send a GET and return the JSON response. Raises Unreachable or the node's error."""
    with _send(node, "GET", path, timeout_s) as response:
        return read_json(response)


def get_lines(node: NodeTarget, path: str, *, keepalives: bool = False) -> Iterator[Any]:
    """Yield the JSON lines of a streamed response. Raises Unreachable or the node's error.

    keepalives: yield None for each empty line.
    """
    for line in get_text_lines(node, path):
        if line or keepalives:
            yield json.loads(line) if line else None


def get_text_lines(node: NodeTarget, path: str) -> Iterator[str]:
    """Yield the stripped lines of a streamed response. Raises Unreachable or the node's error."""
    with get_stream(node, path) as response:
        for line in response:
            yield line.decode().strip()


def get_chunks(node: NodeTarget, path: str) -> Iterator[bytes]:
    """Yield the body of a large response. Raises Unreachable or the node's error."""
    with get_stream(node, path) as response:
        yield from iter(lambda: response.read(CHUNK_BYTES), b"")


@contextmanager
def get_stream(node: NodeTarget, path: str) -> Iterator[http.client.HTTPResponse]:
    """Send a GET and yield the response, to be read as a file. Raises Unreachable or the node's error."""
    with _send(node, "GET", path, SILENCE_TIMEOUT_S) as response:
        if response.status != 200:
            read_json(response)
        yield response


def post(node: NodeTarget, path: str, body: Any = None, *, timeout_s: float = RESPONSE_TIMEOUT_S) -> Any:
    """Send an authenticated POST and return the JSON response."""
    with _send(node, "POST", path, timeout_s, json.dumps(body).encode(), _JSON) as response:
        return read_json(response)


def post_for_lines(node: NodeTarget, path: str, body: Any, *, timeout_s: float) -> Iterator[dict[str, Any]]:
    """Send JSON and yield the response's JSON lines; the last has a "result". Raises the node's error.

    timeout_s: the read timeout.
    """
    headers = {**_JSON, "Accept": "application/x-ndjson", **_warnings_header()}
    with _send(node, "POST", path, timeout_s, json.dumps(body).encode(), headers) as response:
        yield from _lines(response)


def post_lines(
    node: NodeTarget,
    path: str,
    chunks: Iterable[bytes],
    *,
    prefer: str = "",
    headers: Mapping[str, str] | None = None,
    timeout_s: float | None = None,
) -> Iterator[dict[str, Any]]:
    """Upload JSON lines while yielding the response's JSON lines; the last has a "result".

    prefer: the `Prefer` header. headers: further ones. timeout_s: the read timeout.

    Raises errors from `chunks` or from the node. Closing the iterator disconnects, which cancels the request.
    """
    headers = {"Prefer": prefer, **_warnings_header(), **(headers or {})}
    with _send(node, "POST", path, timeout_s or SILENCE_TIMEOUT_S, chunks, headers) as response:
        yield from _lines(response)


@contextmanager
def _send(
    node: NodeTarget,
    method: str,
    path: str,
    timeout_s: float,
    body: bytes | Iterable[bytes] | None = None,
    headers: Mapping[str, str] | None = None,
) -> Iterator[http.client.HTTPResponse]:
    with request(_resolve_node(node, path), method, path, body, headers=headers, timeout_s=timeout_s) as response:
        if response.status == 200 and (reason := response.getheader("Meshnode-Stale")):
            print_warning(reason)
        yield response


def _lines(response: http.client.HTTPResponse) -> Iterator[dict[str, Any]]:
    if response.status == 202:  # accepted for background work: the response is a single object
        yield json.load(response)
        return
    if response.status != 200:
        read_json(response)
    for line in response:
        value = json.loads(line)
        for warning in value.get(WARNINGS, ()):
            print_warning(warning)
        if "error" in value:
            raise error_from_json(value, response.status)
        yield value
        if "result" in value:
            return
    raise http.client.IncompleteRead(b"")


def _resolve_node(target: NodeTarget, path: str) -> LocalNode:
    if isinstance(target, LocalNode):
        return target
    connection = target if isinstance(target, MeshConnection) else MeshConnection(target)
    return connection.own_node() if path.partition("?")[0] in NODE_ROUTES else connection.any_node()


def _warnings_header() -> dict[str, str]:
    """Return the header that passes this command's warnings to the run that it starts."""
    texts = [sanitized(text) for text in input_warnings()]
    while len(json.dumps(texts)) > MAX_HEADER_BYTES:
        texts[-2:] = [OMITTED]
    return {HEADER: json.dumps(texts)}
