"""The routes of the HTTP API: one module for each resource, with its handlers and their `ROUTES` table."""

from __future__ import annotations

from starlette.requests import Request

from meshnode.server.node_protocol import ServedNode


def node_of(request: Request) -> ServedNode:
    """Return the node that serves a request."""
    node: ServedNode = request.app.state.node
    return node
