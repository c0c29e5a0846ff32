"""Stands in for a local Ollama: lists the mesh's self-hosted models, and frames their responses as Ollama does."""

from __future__ import annotations

from hashlib import sha256
from typing import Any

from meshnode.core.sse import data_of
from meshnode.errors import Unreachable
from meshnode.jobs.replay.redirects import Redirects
from meshnode.models.http_client.responses import EVENTS, JSON_LINES
from meshnode.models.json_bodies import encode, object_of
from meshnode.models.request_types import Answer
from meshnode.models.responses.other_formats import keep_alive
from meshnode.models.responses.stream import EventFilter
from meshnode.models.responses.upstream_errors import error_of
from meshnode.models.routing.catalog import ModelCatalog, ModelLimits

VERSION = "0.12.0"  # a release whose API this covers
DEFAULT_CONTEXT_TOKENS = 4096  # Ollama's
_MODIFIED_AT = "2000-01-01T00:00:00Z"
_DETAILS = dict.fromkeys(("parent_model", "format", "family", "parameter_size", "quantization_level"), "")


async def describe(path: str, body: bytes, redirects: Redirects, catalog: ModelCatalog) -> Answer:
    """Respond to a request about the server or its models. Raises InvalidInput, or Unreachable without such models."""
    if not (names := sorted(redirects.self_hosted())):
        raise Unreachable("Ollama does not run on the job's host, and the mesh has no self-hosted model; offer one")
    tagged = [name if ":" in name else f"{name}:latest" for name in names]
    content: dict[str, Any]
    match path.rpartition("/")[2]:
        case "":
            return Answer(200, b"Ollama is running", headers={"content-type": "text/plain; charset=utf-8"})
        case "version":
            content = {"version": VERSION}
        case "models":
            content = {
                "object": "list",
                "data": [{"id": one, "object": "model", "created": 0, "owned_by": "library"} for one in tagged],
            }
        case "tags" | "ps":
            same = {"modified_at": _MODIFIED_AT, "size": 0, "details": _DETAILS}
            content = {
                "models": [
                    {"name": one, "model": one, "digest": sha256(one.encode()).hexdigest(), **same} for one in tagged
                ]
            }
        case route:
            request = object_of(body)
            wanted = str(request.get("model") or request.get("name"))
            if (name := redirects.self_hosted_name(wanted)) is None:
                return Answer(
                    404, encode({"error": f"model {wanted!r} not found; the mesh has {', '.join(names[:20])}"})
                )
            content = {"status": "success"} if route == "pull" else _shown((await catalog.limits()).get(name))
    return Answer(200, encode(content) + b"\n")


def _shown(limits: ModelLimits | None) -> dict[str, Any]:
    context_tokens = (limits and limits.context_tokens) or DEFAULT_CONTEXT_TOKENS
    info = {"general.architecture": "mesh", "mesh.context_length": context_tokens}
    return {
        "modified_at": _MODIFIED_AT,
        "template": "",
        "details": _DETAILS,
        "model_info": info,
        "capabilities": ["completion", "tools"],
    }


def as_ollama(response: Answer) -> Answer:
    """Convert the response to a request in the format "ollama" to what Ollama sends."""
    if response.status >= 400:
        return Answer(
            response.status, encode({"error": str(error_of(response.body or b"").get("message") or "failed")})
        )
    if response.body is not None:
        return Answer(response.status, response.body + b"\n")
    response.chunks.add(_EventsAsLines())
    response.headers = {"content-type": JSON_LINES}
    return response


class _EventsAsLines(EventFilter):
    def feed(self, event: bytes, output: list[bytes]) -> None:
        if data := data_of(event):
            output.append(data + b"\n")
        elif event == keep_alive(EVENTS):
            output.append(keep_alive(JSON_LINES))

    def end(self, rest: bytes, output: list[bytes]) -> None:
        if rest.strip():
            self.feed(rest, output)
