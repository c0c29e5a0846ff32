"""Model administration over HTTP.

GET /models           each endpoint with its node and statistics
POST /models/reload   reloads this node's model configuration
POST /models/check    probes the endpoints [[node id, model], …] with one token each and reports failures

Inference requests go to `meshnode.gateway`.
"""

from __future__ import annotations

import asyncio
import time
from typing import Any

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from meshnode.core.audit import audit
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.errors import MeshError
from meshnode.gateway.http.request_body import parse_body
from meshnode.models.endpoints.remote import ModelRequest, ResponsePart, use_node_name
from meshnode.models.request_types import Call
from meshnode.models.routing.advertisements import Offer
from meshnode.server.node_protocol import ServedNode
from meshnode.server.responses import json_response
from meshnode.server.routes import node_of

MAX_BODY_BYTES = 1024 * 1024
CHECK_TIMEOUT_S = 30.0  # a server may load its model first
#: Minimal chat requests with each name of the token limit, then one for embedding-only models.
_PROBES: tuple[tuple[str, dict[str, Any]], ...] = (
    ("chat", {"messages": [{"role": "user", "content": "Hi"}], "max_tokens": 1}),
    ("chat", {"messages": [{"role": "user", "content": "Hi"}], "max_completion_tokens": 16}),
    ("embeddings", {"input": "Hi"}),
)


async def list_endpoints(request: Request) -> Response:
    """List every advertised endpoint in the mesh."""
    node = node_of(request)
    return json_response([_described(node, node_id, offer) for node_id, offer in node.models.offers()])


async def reload_models(request: Request) -> Response:
    """Reload the model configuration and return the "added", "changed" and "removed" names.

    Also clears cooldowns, listing the affected models as "retried". In-flight requests are unaffected.
    """
    node = node_of(request)
    changes = await node.models.reload()
    audit("models.reload", target=str(node.ready["name"]), changes=changes)
    return json_response(changes)


async def check_endpoints(request: Request) -> Response:
    """Probe the given endpoints concurrently."""
    node = node_of(request)
    requested = await parse_body(request, set[tuple[str, str]], MAX_BODY_BYTES, expected="[[node id, model], …]")
    offers = [one for one in node.models.offers() if (one[0], one[1].model) in requested]
    return json_response(await asyncio.gather(*(_checked(node, node_id, offer) for node_id, offer in offers)))


def _described(node: ServedNode, node_id: str, offer: Offer) -> dict[str, Any]:
    names = {member.node_id: member.name for member in node.members()}
    fields = msgspec.structs.asdict(offer)
    del fields["version"]
    if offer.state == "ok" and offer.failed and not offer.answered:
        fields["state"] = "failing"  # display only: requests are still routed there
    return {"model": fields.pop("model"), "node": names.get(node_id, node_id), "node_id": node_id, **fields}


async def _checked(node: ServedNode, node_id: str, offer: Offer) -> dict[str, Any]:
    described = _described(node, node_id, offer)
    began = time.monotonic()
    probes = (_probe(node, node_id, described["node"], offer.model, server) for server in range(offer.servers))
    results = await asyncio.gather(*probes)
    failing = [number for number, (status, error) in enumerate(results, 1) if error and status != 204]
    status, error = results[failing[0] - 1 if failing else 0]
    if failing and offer.servers > 1:
        error += f" (server {', '.join(map(str, failing))} of {offer.servers})"
    return {
        "model": described["model"],
        "node": described["node"],
        "status": status,
        "error": error if failing else "",
        **({"skipped": error} if status == 204 else {}),
        "took_s": round(time.monotonic() - began, 3),
    }


async def _probe(node: ServedNode, node_id: str, node_name: str, model: str, server: int) -> tuple[int, str]:
    """Return the status of one server's response, or 0, and its error, if any. For 204, why it was not probed."""
    errors: list[tuple[int, str]] = []
    try:
        for form, body in _PROBES:
            call = Call(model, form, msgspec.json.encode({"model": model, **body}))  # type: ignore[arg-type]
            part = await node.mesh.request(node_id, ModelRequest(call, server, True), timeout_s=CHECK_TIMEOUT_S)
            if part.status == 204:
                return part.status, part.body.decode()
            status, error = part.status, "" if part.status < 400 else _error_message(part)
            if status not in (400, 404, 422):
                break  # otherwise the next probe may succeed
            errors.append((status, error))
        else:
            # Report the most useful error: a chat error that is not about the token limit's name.
            status, error = next((one for one in errors[:-1] if "max_" not in one[1]), errors[0])
    except MeshError as failure:
        use_node_name(failure, node_id, node_name)
        status, error = 0, str(failure)
    return status, error


def _error_message(part: ResponsePart) -> str:
    """Extract the message from an error response in any format."""
    if part.status in (401, 403):
        return "the model server rejected the node's API key"  # the upstream message may quote the key
    try:
        fields = msgspec.json.decode(part.body)
        error = fields.get("error", fields)
        return str(error.get("message", error) if isinstance(error, dict) else error)[:300]
    except (*UNDECODABLE, AttributeError):
        return part.body[:100].decode(errors="replace")


ROUTES = [
    Route("/models", list_endpoints),
    Route("/models/reload", reload_models, methods=["POST"]),
    Route("/models/check", check_endpoints, methods=["POST"]),
]
