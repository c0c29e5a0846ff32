"""Model administration over HTTP.

GET /models           each endpoint with its node and statistics
POST /models/reload   reloads this node's model configuration
POST /models/check    probes the endpoints [[node id, model], …] with one token each and reports failures

Inference requests go to `meshnode.server.gateway`.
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
from meshnode.errors import InvalidInput, MeshError
from meshnode.models.endpoints.remote import ModelRequest, ResponsePart, use_node_name
from meshnode.models.request_types import Call
from meshnode.models.routing.advertisements import Offer
from meshnode.server.node_protocol import ServedNode
from meshnode.server.request_body import read_body
from meshnode.server.responses import json_response
from meshnode.server.routes.limits import LimitRoutes

MAX_BODY_BYTES = 1024 * 1024
CHECK_TIMEOUT_S = 30.0  # a server may load its model first
#: Minimal chat requests with each name of the token limit, then one for embedding-only models.
_PROBES: tuple[tuple[str, dict[str, Any]], ...] = (
    ("chat", {"messages": [{"role": "user", "content": "Hi"}], "max_tokens": 1}),
    ("chat", {"messages": [{"role": "user", "content": "Hi"}], "max_completion_tokens": 16}),
    ("embeddings", {"input": "Hi"}),
)


class ModelRoutes:
    """Handlers for /models."""

    def __init__(self, node: ServedNode) -> None:
        self._node = node

    def routes(self) -> list[Route]:
        """Return the routes to mount."""
        return [
            Route("/models", self.listed),
            Route("/models/reload", self.reload, methods=["POST"]),
            Route("/models/check", self.check, methods=["POST"]),
            *LimitRoutes(self._node).routes(),
        ]

    async def listed(self, _: Request) -> Response:
        """List every advertised endpoint in the mesh."""
        return json_response([self._described(node_id, offer) for node_id, offer in self._node.models.offers()])

    async def reload(self, _: Request) -> Response:
        """Reload the model configuration and return the "added", "changed" and "removed" names.

        Also clears cooldowns, listing the affected models as "retried". In-flight requests are unaffected.
        """
        changes = await self._node.models.reload()
        audit("models.reload", target=str(self._node.ready["name"]), changes=changes)
        return json_response(changes)

    async def check(self, request: Request) -> Response:
        """Probe the given endpoints concurrently."""
        try:
            requested = msgspec.json.decode(await read_body(request, MAX_BODY_BYTES), type=set[tuple[str, str]])
        except UNDECODABLE as error:
            raise InvalidInput(f"body: {error}; send [[node id, model], …]") from None
        offers = [one for one in self._node.models.offers() if (one[0], one[1].model) in requested]
        return json_response(await asyncio.gather(*(self._checked(node_id, offer) for node_id, offer in offers)))

    def _described(self, node_id: str, offer: Offer) -> dict[str, Any]:
        names = {member.node_id: member.name for member in self._node.members()}
        fields = msgspec.structs.asdict(offer)
        del fields["version"]
        if offer.state == "ok" and offer.failed and not offer.answered:
            fields["state"] = "failing"  # display only: requests are still routed there
        return {"model": fields.pop("model"), "node": names.get(node_id, node_id), "node_id": node_id, **fields}

    async def _checked(self, node_id: str, offer: Offer) -> dict[str, Any]:
        described = self._described(node_id, offer)
        began = time.monotonic()
        probes = (self._probe(node_id, described["node"], offer.model, server) for server in range(offer.servers))
        results = await asyncio.gather(*probes)
        failing = [number for number, (_, error) in enumerate(results, 1) if error]
        status, error = results[failing[0] - 1 if failing else 0]
        if failing and offer.servers > 1:
            error += f" (server {', '.join(map(str, failing))} of {offer.servers})"
        return {
            "model": described["model"],
            "node": described["node"],
            "status": status,
            "error": error,
            "took_s": round(time.monotonic() - began, 3),
        }

    async def _probe(self, node_id: str, node_name: str, model: str, server: int) -> tuple[int, str]:
        """Return the status of one server's response, or 0, and its error, if any."""
        errors: list[tuple[int, str]] = []
        try:
            for form, body in _PROBES:
                call = Call(model, form, msgspec.json.encode({"model": model, **body}))  # type: ignore[arg-type]
                part = await self._node.mesh.request(node_id, ModelRequest(call, server), timeout_s=CHECK_TIMEOUT_S)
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
