"""Streams a chat completion from a node's gateway, and attributes errors to their source."""

from __future__ import annotations

import http.client
import json
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Any
from urllib.parse import unquote

from meshnode.cli.http_client import Exchange
from meshnode.core import sse
from meshnode.core.host.node_registry import LocalNode
from meshnode.errors import MeshError, error_of
from meshnode.models import error_messages


def events_of(node: LocalNode, body: dict[str, Any], *, silence_s: float) -> Iterator[dict[str, Any]]:
    """Yield the data of each event in a streamed chat. `silence_s` is the read timeout. Raises MeshError."""
    with Exchange(node, silence_s) as exchange:
        began = time.monotonic()
        headers = {"Content-Type": "application/json", "Authorization": f"Bearer {node.model_key}"}
        exchange.connection.request("POST", "/v1/chat/completions", json.dumps(body).encode(), headers)
        response = exchange.connection.getresponse()
        if response.status != 200:
            raise _refusal(response, time.monotonic() - began)
        for data in sse.read_data(response):
            if data != sse.DONE:
                event = json.loads(data)
                if "error" in event:
                    raise _error(event, f"{_endpoint(response)}: ")
                yield event


def _refusal(response: http.client.HTTPResponse, took_s: float) -> MeshError:
    """Convert an error response from a model server or the mesh to an exception."""
    content = response.read()
    try:
        said = json.loads(content)
    except ValueError:
        said = None
    endpoint = _endpoint(response)
    if not endpoint:
        return _error(said, "", response.status)
    again_s = 0.0
    with suppress(ValueError):
        again_s = float(response.getheader("retry-after-ms", "0")) / 1000
    error = _error(said, "")
    text = error_messages.refused(endpoint, response.status, _message(said), again_s=again_s, tried_s=took_s)
    return error_of(error.code, text)


def _endpoint(response: http.client.HTTPResponse) -> str:
    """Return the responding endpoint as "node/model", or an empty string for the mesh itself."""
    return unquote(response.getheader("x-meshnode-endpoint", ""))


def _error(said: Any, whose: str, status: int = 200) -> MeshError:
    error = said.get("error") if isinstance(said, dict) else None
    code = error.get("code") if isinstance(error, dict) else None
    return error_of(str(code), whose + (_message(said) or f"the node answered HTTP {status}"))


def _message(said: Any) -> str:
    error = said.get("error", said) if isinstance(said, dict) else said
    return str((error.get("message") or error.get("detail") if isinstance(error, dict) else error) or "")
