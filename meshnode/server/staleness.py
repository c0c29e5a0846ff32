"""Marks HTTP responses that depend on shared state which is not current."""

from __future__ import annotations

from starlette.types import ASGIApp, Message, Receive, Scope, Send

from meshnode.core.state_freshness import Freshness
from meshnode.core.text.redaction import hide_in_text
from meshnode.server.node_protocol import ServedNode

HEADER = b"meshnode-stale"


class StaleHeader:
    """Middleware that adds the `Meshnode-Stale` header, whose value is the reason."""

    def __init__(self, app: ASGIApp, node: ServedNode) -> None:
        self._app = app
        self._node = node

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Wait a limited time for the first sync, then forward the request and mark a stale response."""
        freshness = self._freshness_for(scope.get("path", ""))
        if freshness is None:
            await self._app(scope, receive, send)
            return

        async def send_marked(message: Message) -> None:
            if message["type"] == "http.response.start" and (problem := freshness.problem) is not None:
                reason = " ".join(hide_in_text(problem).split()).encode("ascii", "replace")
                message["headers"] = [*message.get("headers", ()), (HEADER, reason)]
            await send(message)

        await freshness.wait()
        await self._app(scope, receive, send_marked)

    def _freshness_for(self, path: str) -> Freshness | None:
        if path.startswith(("/variables", "/evaluate", "/demos")):
            return self._node.variables.state.freshness
        if path in ("/app", "/models/limits", "/models/spent") or path.startswith("/programs/"):
            return self._node.mesh.state.freshness
        return None
