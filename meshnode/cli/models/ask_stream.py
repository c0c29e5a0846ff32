"""Streams a chat completion from a node's gateway, and attributes errors to their source."""

from __future__ import annotations

import http.client
import json
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Any
from urllib.parse import unquote

from meshnode.core import sse
from meshnode.core.host.node_client import request
from meshnode.core.host.node_registry import LocalNode
from meshnode.errors import MeshError, error_of
from meshnode.models.responses import error_messages


def events_of(node: LocalNode, body: dict[str, Any], *, silence_s: float) -> Iterator[dict[str, Any]]:
    """Yield the data of each event in a streamed chat. `silence_s` is the read timeout. Raises MeshError."""
    headers = {"Content-Type": "application/json", "Authorization": f"Bearer {node.model_key}"}
    began, content = time.monotonic(), json.dumps(body).encode()
    with request(node, "POST", "/v1/chat/completions", content, headers=headers, timeout_s=silence_s) as response:
        if response.status != 200:
            raise _response_error(response, time.monotonic() - began)
        for data in sse.read_data(response):
            if data != sse.DONE:
                event = json.loads(data)
                if "error" in event:
                    raise _error(event, f"{_endpoint(response)}: ")
                yield event


def _response_error(response: http.client.HTTPResponse, took_s: float) -> MeshError:
    """Convert an error response from a model server or the mesh to an exception."""
    content = response.read()
    try:
        payload = json.loads(content)
    except ValueError:
        payload = None
    endpoint = _endpoint(response)
    if not endpoint:
        return _error(payload, "", response.status)
    again_s = 0.0
    with suppress(ValueError):
        again_s = float(response.getheader("retry-after-ms", "0")) / 1000
    error = _error(payload, "")
    advice = response.getheader(error_messages.ADVICE, "")
    text = error_messages.format_upstream_error(
        endpoint, response.status, _message(payload), again_s=again_s, tried_s=took_s, advice=advice
    )
    return error_of(error.code, text)


def _endpoint(response: http.client.HTTPResponse) -> str:
    """Return the responding endpoint as "node/model", or an empty string for the mesh itself."""
    return unquote(response.getheader("x-meshnode-endpoint", ""))


def _error(payload: Any, prefix: str, status: int = 200) -> MeshError:
    error = payload.get("error") if isinstance(payload, dict) else None
    code = error.get("code") if isinstance(error, dict) else None
    return error_of(str(code), prefix + (_message(payload) or f"the node returned HTTP {status}"))


def _message(payload: Any) -> str:
    error = payload.get("error", payload) if isinstance(payload, dict) else payload
    return str((error.get("message") or error.get("detail") if isinstance(error, dict) else error) or "")
