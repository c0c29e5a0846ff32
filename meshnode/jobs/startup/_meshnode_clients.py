"""Labels the requests that the usual HTTP clients send to the job's gateway."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

from _meshnode_callers import labels  # type: ignore[import-not-found] # top-level in a job
from _meshnode_hooks import wrap  # type: ignore[import-not-found] # top-level in a job


def _labels(host: str, port: int | None, body: bytes = b"") -> dict[str, str]:
    return labels(body) if os.environ.get("_MESHNODE_MODELS_BASE") == f"http://{host}:{port}/v1" else {}


def _httpx_send(send: Callable[..., Any], client: Any, request: Any, **options: Any) -> Any:
    request.headers.update(_labels(request.url.host, request.url.port, getattr(request, "_content", b"")))
    return send(client, request, **options)


def _dspy_request_head(build: Callable[..., Any], *args: Any, **parts: Any) -> Any:
    if isinstance(parts.get("headers"), list):
        parts["headers"] = [*parts["headers"], *_labels(parts.get("host", ""), parts.get("port")).items()]
    return build(*args, **parts)


def _putrequest(putrequest: Callable[..., Any], connection: Any, *args: Any, **kwargs: Any) -> None:
    putrequest(connection, *args, **kwargs)
    for name, value in _labels(connection.host, connection.port).items():
        connection.putheader(name, value)


def install() -> None:
    """Hook the HTTP clients."""
    wrap("dspy._vendor.lm15.transports._http11", "build_request_head", _dspy_request_head)
    wrap("http.client", "HTTPConnection.putrequest", _putrequest)
    for package in ("httpx", "httpx2"):
        for client in ("Client", "AsyncClient"):
            wrap(package, f"{client}.send", _httpx_send)
