"""The command line's HTTP client.

It uses `http.client`, which imports quickly and can send and receive concurrently, as streamed evaluations require.
httpx sends the whole body before it reads the response.
"""

from __future__ import annotations

import http.client
import json
import socket
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import cache
from types import TracebackType
from typing import Any, TypeAlias
from urllib.parse import quote, urlsplit

from meshnode.cli.common.output import print_status
from meshnode.core.host.node_registry import LocalNode, find, find_any, running
from meshnode.core.host.user_directories import unix_user
from meshnode.core.legacy_errors import reason_of
from meshnode.errors import MeshError, Unreachable, error_of
from meshnode.recovery import Reason

#: A resolved node, a `--node` value, or None for a local node.
NodeTarget: TypeAlias = LocalNode | str | None

CONNECT_TIMEOUT_S = 5.0
RESPONSE_TIMEOUT_S = 15.0
HTTP_PORT_OFFSET = 5  # the HTTP port's default offset from the gossip port
CHUNK_BYTES = 1 << 20
SILENCE_TIMEOUT_S = 60.0  # for streams; the node sends a line every two seconds

#: Mesh-wide routes, which any member can serve. All other routes are specific to one node.
MESH_WIDE_ROUTES = frozenset(
    {
        "/advice",
        "/app",
        "/app/push",
        "/app/rollback",
        "/backup",
        "/demos",
        "/ecosystems",
        "/ecosystems/restart",
        "/evaluate",
        "/event",
        "/events",
        "/members",
        "/models",
        "/models/keys",
        "/models/keys/revoke",
        "/models/limits",
        "/models/spent",
        "/programs",
        "/query",
        "/raft",
        "/security/revoke",
        "/tap",
        "/variables",
    }
)
MESH_WIDE_PREFIXES = ("/variables/", "/detached-runs", "/jobs", "/programs/")


def program_path(program: str) -> str:
    """Return the route of a program."""
    return f"/programs/{quote(program, safe='', errors='replace')}"


def get(node: NodeTarget, path: str, *, timeout_s: float = RESPONSE_TIMEOUT_S) -> Any:
    """Send a GET and return the JSON response. Raises Unreachable or the node's error."""
    node = _resolve_node(node, path)
    with NodeExchange(node, timeout_s) as exchange:
        exchange.connection.request("GET", path, headers=_authorization(node))
        return _value(exchange.connection.getresponse())


def get_lines(node: NodeTarget, path: str) -> Iterator[Any]:
    """Yield the JSON lines of a streamed response. Raises Unreachable or the node's error."""
    for line in get_text_lines(node, path):
        if line:
            yield json.loads(line)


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
    node = _resolve_node(node, path)
    with NodeExchange(node, SILENCE_TIMEOUT_S) as exchange:
        exchange.connection.request("GET", path, headers=_authorization(node))
        response = exchange.connection.getresponse()
        if response.status != 200:
            _value(response)
        yield response


def post(node: NodeTarget, path: str, body: Any = None, *, timeout_s: float = RESPONSE_TIMEOUT_S) -> Any:
    """Send an authenticated POST and return the JSON response."""
    node = _resolve_node(node, path)
    with NodeExchange(node, timeout_s) as exchange:
        headers = {"Content-Type": "application/json", **_authorization(node)}
        exchange.connection.request("POST", path, json.dumps(body).encode(), headers)
        return _value(exchange.connection.getresponse())


def post_for_lines(node: NodeTarget, path: str, body: Any, *, timeout_s: float) -> Iterator[dict[str, Any]]:
    """Send JSON and yield the response's JSON lines; the last has a "result". Raises the node's error.

    timeout_s: the read timeout.
    """
    node = _resolve_node(node, path)
    with NodeExchange(node, timeout_s) as exchange:
        headers = {"Content-Type": "application/json", "Accept": "application/x-ndjson", **_authorization(node)}
        exchange.connection.request("POST", path, json.dumps(body).encode(), headers)
        yield from _lines(exchange.connection.getresponse())


def post_lines(
    node: NodeTarget, path: str, chunks: Iterable[bytes], *, prefer: str = "", timeout_s: float | None = None
) -> Iterator[dict[str, Any]]:
    """Upload JSON lines while yielding the response's JSON lines; the last has a "result".

    prefer: the `Prefer` header, which older nodes ignore. timeout_s: the read timeout.

    Raises errors from `chunks` or from the node. Closing the iterator disconnects, which cancels the request.
    """
    node = _resolve_node(node, path)
    with NodeExchange(node, timeout_s or SILENCE_TIMEOUT_S) as exchange:
        connection = exchange.connection
        connection.putrequest("POST", path)
        for name, value in {"Transfer-Encoding": "chunked", "Prefer": prefer, **_authorization(node)}.items():
            connection.putheader(name, value)
        connection.endheaders()
        with _BodyUploader(connection.sock, chunks) as sender:
            try:
                yield from _lines(connection.getresponse())
            except (OSError, http.client.HTTPException, ValueError):
                sender.raise_source_error()
                raise


def _lines(response: http.client.HTTPResponse) -> Iterator[dict[str, Any]]:
    if response.status == 202:  # accepted for background work: the response is a single object
        yield json.load(response)
        return
    if response.status != 200:
        _value(response)
    for line in response:
        value = json.loads(line)
        if "error" in value:
            raise _error(value, response.status)
        yield value
        if "result" in value:
            return
    raise http.client.IncompleteRead(b"")


def _resolve_node(target: NodeTarget, path: str) -> LocalNode:
    """Resolve the node for `path`. With several local nodes, only mesh-wide routes work without `--node`."""
    if isinstance(target, LocalNode):
        return target
    path = path.partition("?")[0]
    return find_any(target) if path in MESH_WIDE_ROUTES or path.startswith(MESH_WIDE_PREFIXES) else find(target)


class _Connection(http.client.HTTPConnection):
    has_answered = False

    def getresponse(self) -> http.client.HTTPResponse:
        """Read the response headers, and record that the server speaks HTTP."""
        response = super().getresponse()
        self.has_answered = True
        if response.status == 200 and (reason := response.getheader("Meshnode-Stale")):
            _warn_once(reason)
        return response


@cache
def _warn_once(reason: str) -> None:
    print_status(f"warning: {reason}")


def _local_port_hint(target: LocalNode) -> str | None:
    """Return a hint if the address is a local node's gossip address."""
    intended = next((node for node in running() if node.gossip == target.http != node.http), None)
    if intended is None:
        return None
    return f"{target.http} is {intended.name}'s gossip address, not its HTTP port; use --node {intended.http}"


def _remote_port_hint(target: LocalNode) -> str | None:
    """Return a hint with a remote node's likely HTTP port, assuming the default port layout."""
    host, _, port = target.http.rpartition(":")
    if target.name is not None or target.tls or int(port) + HTTP_PORT_OFFSET > 65535:
        return None
    return (
        f"{target.http} hung up without an HTTP response; if it is the gossip address that `meshnode "
        f"members` shows, HTTP is usually at {host}:{int(port) + HTTP_PORT_OFFSET}; if the node uses TLS, write "
        f"https://{target.http}"
    )


class NodeExchange:
    """One HTTP connection. Converts transport errors to Unreachable, naming the node."""

    def __init__(self, node: LocalNode, timeout_s: float) -> None:
        parts = urlsplit(f"//{node.http}")
        self._node = node
        self._timeout_s = timeout_s
        self.connection = _Connection(parts.hostname or "", parts.port, timeout=CONNECT_TIMEOUT_S)

    def __enter__(self) -> NodeExchange:
        try:
            self.connection.connect()
            if self._node.tls:
                from meshnode.core.host.tls_client import start_tls

                self.connection.sock = start_tls(self.connection.sock, self._node, self.connection.host)
        except MeshError:
            self.connection.close()
            raise
        except OSError as error:
            why = _local_port_hint(self._node)
            raise Unreachable(
                why or f"no node answers at {self._node.http} ({_reason(error)}); is it running?"
            ) from None
        self.connection.sock.settimeout(self._timeout_s)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.connection.close()
        if isinstance(error, TimeoutError) and not isinstance(error, MeshError):
            raise Unreachable(f"{self._node.http} did not respond within {self._timeout_s:g} s; see its log") from None
        if isinstance(error, OSError | http.client.HTTPException) and not isinstance(error, MeshError):
            why = (
                None if self.connection.has_answered else _local_port_hint(self._node) or _remote_port_hint(self._node)
            )
            raise Unreachable(why or f"{self._node.http} hung up ({_reason(error)}); did the node stop?") from None


class _BodyUploader:
    """A thread that uploads the request body while the response is read."""

    def __init__(self, connection: socket.socket, chunks: Iterable[bytes]) -> None:
        self._connection = connection
        self._chunks = chunks
        self._error: Exception | None = None
        self._thread = threading.Thread(target=self._send, name="upload", daemon=True)

    def __enter__(self) -> _BodyUploader:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        # Unblock a pending send. A thread blocked on its source is abandoned; it is a daemon.
        _shut_down(self._connection)
        self._thread.join(1.0)

    def raise_source_error(self) -> None:
        """Raise the body source's error, if that ended the upload."""
        self._thread.join(1.0)
        if self._error is not None:
            raise self._error

    def _send(self) -> None:
        try:
            for chunk in self._chunks:
                self._connection.sendall(b"%x\r\n%s\r\n" % (len(chunk), chunk))
            self._connection.sendall(b"0\r\n\r\n")
        except OSError:
            return  # the node responded early or disconnected; the reader handles both
        except Exception as error:
            self._error = error
            _shut_down(self._connection)


def _shut_down(connection: socket.socket) -> None:
    try:
        connection.shutdown(socket.SHUT_RDWR)
    except OSError:
        return  # already shut down


def _authorization(node: LocalNode) -> dict[str, str]:
    return {"Authorization": f"Bearer {node.token}", "From": quote(unix_user())} if node.token else {}


def _value(response: http.client.HTTPResponse) -> Any:
    content = response.read()
    try:
        value = json.loads(content)
    except ValueError:
        raise MeshError(f"the response is not JSON (HTTP {response.status}); is this a meshnode's HTTP port?") from None
    if response.status >= 400:
        raise _error(value, response.status)
    return value


def _error(value: Any, status: int) -> MeshError:
    error = value.get("error") if isinstance(value, dict) else None
    if not isinstance(error, dict):
        return MeshError(f"the node returned HTTP {status}")
    received = error_of(str(error.get("code")), str(error.get("message")), reason=str(error.get("reason", "")))
    if received.code != "unauthorized":
        return received
    accepts_key = reason_of(received) == Reason.READ_KEY_ACCEPTED
    alternative = " or a valid personal key with read access" if accepts_key else ""
    message = f"this node requires its token{alternative}; save it in a file and set MESHNODE_TOKEN_FILE"
    return error_of(received.code, message)


def _reason(error: Exception) -> str:
    if isinstance(error, http.client.IncompleteRead):
        return "incomplete response"
    return (getattr(error, "strerror", None) or str(error) or type(error).__name__).lower()
