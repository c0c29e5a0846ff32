"""Asks a node over HTTP. The standard library's client: it starts faster than any other, and sends and receives at
once, which a streamed evaluation needs (httpx reads no answer before it has sent all)."""

from __future__ import annotations

import http.client
import json
import socket
import threading
from collections.abc import Iterable, Iterator
from functools import cache
from types import TracebackType
from typing import Any, TypeAlias
from urllib.parse import urlsplit

from meshnode.cli.output import say
from meshnode.core.host.node_registry import LocalNode, find, find_any, running
from meshnode.errors import MeshError, Unreachable, error_of

#: A node that was found, or what `--node` says of it; None: one that runs here, see `_found`.
Asked: TypeAlias = LocalNode | str | None

CONNECT_TIMEOUT_S = 5.0
ANSWER_TIMEOUT_S = 15.0
HTTP_AFTER = 5  # ports after gossip's, unless a node is told otherwise
SILENCE_TIMEOUT_S = 60.0  # of a stream: the node says something every two seconds

#: What is the whole mesh's, and any of its nodes tells or does. The rest belongs to the very node that is asked.
OF_THE_MESH = frozenset(
    {
        "/advice",
        "/app",
        "/app/push",
        "/app/rollback",
        "/demos",
        "/ecosystems",
        "/ecosystems/restart",
        "/evaluate",
        "/event",
        "/events",
        "/members",
        "/models",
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


def get(node: Asked, path: str, *, timeout_s: float = ANSWER_TIMEOUT_S) -> Any:
    """The JSON a GET answers. Raises Unreachable, or the error the node answered with."""
    node = _found(node, path)
    with Exchange(node, timeout_s) as exchange:
        exchange.connection.request("GET", path)
        return _value(exchange.connection.getresponse())


def get_lines(node: Asked, path: str) -> Iterator[Any]:
    """The JSON lines of an answer without end. Raises Unreachable, or the error the node answered with."""
    for line in get_text_lines(node, path):
        if line:
            yield json.loads(line)


def get_text_lines(node: Asked, path: str) -> Iterator[str]:
    """The lines of an answer without end, stripped. Raises Unreachable, or the error the node answered with."""
    node = _found(node, path)
    with Exchange(node, SILENCE_TIMEOUT_S) as exchange:
        exchange.connection.request("GET", path)
        response = exchange.connection.getresponse()
        if response.status != 200:
            _value(response)
        for line in response:
            yield line.decode().strip()


def post(node: Asked, path: str, body: Any = None, *, timeout_s: float = ANSWER_TIMEOUT_S) -> Any:
    """The JSON a POST with the node's token answers."""
    node = _found(node, path)
    with Exchange(node, timeout_s) as exchange:
        headers = {"Content-Type": "application/json", **_authorization(node)}
        exchange.connection.request("POST", path, json.dumps(body).encode(), headers)
        return _value(exchange.connection.getresponse())


def post_for_lines(node: Asked, path: str, body: Any, *, timeout_s: float) -> Iterator[dict[str, Any]]:
    """Send JSON and yield the JSON lines answered; the last has a "result". Raises what the node answers as an error.

    timeout_s: how long it may say nothing.
    """
    node = _found(node, path)
    with Exchange(node, timeout_s) as exchange:
        headers = {"Content-Type": "application/json", "Accept": "application/x-ndjson", **_authorization(node)}
        exchange.connection.request("POST", path, json.dumps(body).encode(), headers)
        yield from _lines(exchange.connection.getresponse())


def post_lines(node: Asked, path: str, chunks: Iterable[bytes], *, prefer: str = "") -> Iterator[dict[str, Any]]:
    """Send chunks of JSON lines and yield the JSON lines answered, both at once; the last has a "result".

    prefer: what is asked for where the node knows of it; an older one answers without.

    Raises what `chunks` raises, or the error the node answered with. Closing the iterator hangs up, which cancels.
    """
    node = _found(node, path)
    with Exchange(node, SILENCE_TIMEOUT_S) as exchange:
        connection = exchange.connection
        connection.putrequest("POST", path)
        for name, value in {"Transfer-Encoding": "chunked", "Prefer": prefer, **_authorization(node)}.items():
            connection.putheader(name, value)
        connection.endheaders()
        with _Sender(connection.sock, chunks) as sender:
            try:
                yield from _lines(connection.getresponse())
            except (OSError, http.client.HTTPException, ValueError):
                sender.raise_what_stopped_it()
                raise


def _lines(response: http.client.HTTPResponse) -> Iterator[dict[str, Any]]:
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


def _found(asked: Asked, path: str) -> LocalNode:
    """The node to ask for `path`. If several run here and none is named, it has to be what any of them can tell."""
    if isinstance(asked, LocalNode):
        return asked
    path = path.partition("?")[0]
    return find_any(asked) if path in OF_THE_MESH or path.startswith("/variables/") else find(asked)


class _Connection(http.client.HTTPConnection):
    has_answered = False

    def getresponse(self) -> http.client.HTTPResponse:
        """The head of the answer, which tells that HTTP is spoken there."""
        response = super().getresponse()
        self.has_answered = True
        if response.status == 200 and (reason := response.getheader("Meshnode-Stale")):
            _warn_once(reason)
        return response


@cache
def _warn_once(reason: str) -> None:
    say(f"warning: {reason}")


def _other_port(asked: LocalNode) -> str | None:
    """Where to ask instead, if this is the address by which other nodes reach one that runs here."""
    meant = next((node for node in running() if node.gossip == asked.http != node.http), None)
    if meant is None:
        return None
    return f"{asked.http} is {meant.name}'s gossip address, not its HTTP port; ask it with --node {meant.http}"


def _perhaps_other_port(asked: LocalNode) -> str | None:
    """The same for a node elsewhere, whose ports are mostly in a row."""
    host, _, port = asked.http.rpartition(":")
    if asked.name is not None or int(port) + HTTP_AFTER > 65535:
        return None
    return (
        f"{asked.http} hung up, and speaks no HTTP; if it is the gossip address that `meshnode members` shows, HTTP is "
        f"mostly at {host}:{int(port) + HTTP_AFTER}"
    )


class Exchange:
    """One connection; what goes wrong below HTTP becomes a line that says which node did not answer."""

    def __init__(self, node: LocalNode, timeout_s: float) -> None:
        parts = urlsplit(f"//{node.http}")
        self._node = node
        self._timeout_s = timeout_s
        self.connection = _Connection(parts.hostname or "", parts.port, timeout=CONNECT_TIMEOUT_S)

    def __enter__(self) -> Exchange:
        try:
            self.connection.connect()
        except OSError as error:
            why = _other_port(self._node)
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
            raise Unreachable(f"{self._node.http} gave no answer within {self._timeout_s:g} s; see its log") from None
        if isinstance(error, OSError | http.client.HTTPException) and not isinstance(error, MeshError):
            why = None if self.connection.has_answered else _other_port(self._node) or _perhaps_other_port(self._node)
            raise Unreachable(why or f"{self._node.http} hung up ({_reason(error)}); did the node stop?") from None


class _Sender:
    """A thread that sends a body while the answer is read."""

    def __init__(self, connection: socket.socket, chunks: Iterable[bytes]) -> None:
        self._connection = connection
        self._chunks = chunks
        self._error: Exception | None = None
        self._thread = threading.Thread(target=self._send, name="upload", daemon=True)

    def __enter__(self) -> _Sender:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        # Wakes the thread if it waits for the node to take more. A source that blocks is left: it is a daemon.
        _shut_down(self._connection)
        self._thread.join(1.0)

    def raise_what_stopped_it(self) -> None:
        """The source's own error, if that is why the exchange broke."""
        self._thread.join(1.0)
        if self._error is not None:
            raise self._error

    def _send(self) -> None:
        try:
            for chunk in self._chunks:
                self._connection.sendall(b"%x\r\n%s\r\n" % (len(chunk), chunk))
            self._connection.sendall(b"0\r\n\r\n")
        except OSError:
            return  # the node has answered early, or is gone: the reader sees which
        except Exception as error:
            self._error = error
            _shut_down(self._connection)


def _shut_down(connection: socket.socket) -> None:
    try:
        connection.shutdown(socket.SHUT_RDWR)
    except OSError:
        return  # it was down already


def _authorization(node: LocalNode) -> dict[str, str]:
    return {"Authorization": f"Bearer {node.token}"} if node.token else {}


def _value(response: http.client.HTTPResponse) -> Any:
    content = response.read()
    try:
        value = json.loads(content)
    except ValueError:
        raise MeshError(
            f"an answer that is not JSON (HTTP {response.status}); is this a meshnode's HTTP port?"
        ) from None
    if response.status >= 400:
        raise _error(value, response.status)
    return value


def _error(value: Any, status: int) -> MeshError:
    error = value.get("error") if isinstance(value, dict) else None
    if not isinstance(error, dict):
        return MeshError(f"the node answered HTTP {status}")
    message = str(error.get("message"))
    if error.get("code") == "unauthorized":
        message = "this node wants its token; put it into a file and name that in MESHNODE_TOKEN_FILE"
    return error_of(str(error.get("code")), message)


def _reason(error: Exception) -> str:
    if isinstance(error, http.client.IncompleteRead):
        return "in the middle of its answer"
    return (getattr(error, "strerror", None) or str(error) or type(error).__name__).lower()
