"""Membership, gossip events and queries over HTTP."""

from __future__ import annotations

from typing import Any

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from meshnode.cluster.relay.routes import describe_route
from meshnode.errors import InvalidInput
from meshnode.gateway.http.request_body import parse_body
from meshnode.jobs.host import job_loads
from meshnode.mesh import Member
from meshnode.server.responses import json_response
from meshnode.server.routes import node_of

MAX_BYTES = 16 * 1024  # gossip enforces and reports its own lower limit
MAX_QUERY_S = 300.0


class EventBody(msgspec.Struct, forbid_unknown_fields=True):
    """Body of POST /event."""

    name: str
    payload: Any = None


class QueryBody(EventBody):
    """Body of POST /query. timeout_s: the longest time to wait for responses."""

    timeout_s: float = 5.0


async def list_members(request: Request) -> Response:
    """List members as `meshnode members --json` does. `?releases` adds their versions, and `?jobs` their job slots."""
    node = node_of(request)
    round_trips = node.round_trips()
    extra_fields = describe_release if "releases" in request.query_params else lambda _: {}
    loads = msgspec.to_builtins(await job_loads(node.mesh, node.members())) if "jobs" in request.query_params else {}
    return json_response(
        [
            describe_member(one, round_trips.get(one.node_id)) | extra_fields(one) | loads.get(one.node_id, {})
            for one in node.members()
        ]
    )


async def send_event(request: Request) -> Response:
    """Broadcast an event to every node."""
    body = await parse_body(request, EventBody, MAX_BYTES, expected="{name, payload} as JSON", user_text=True)
    node_of(request).events.send(body.name, body.payload)
    return json_response({"sent": body.name})


async def send_query(request: Request) -> Response:
    """Query every node. Return the responses sorted by node name, and the number of nodes queried."""
    node = node_of(request)
    body = await parse_body(
        request, QueryBody, MAX_BYTES, expected="{name, payload, timeout_s} as JSON", user_text=True
    )
    if not 0 < body.timeout_s <= MAX_QUERY_S:
        raise InvalidInput(f"timeout_s: must be above 0 and at most {MAX_QUERY_S:g}, got {body.timeout_s}")
    living = {one.node_id for one in node.members() if one.state in ("alive", "suspect")}
    found = await node.events.query(body.name, body.payload, timeout_s=body.timeout_s)
    names = {one.node_id: one.name for one in node.members()}
    answers = [{"name": names.get(node, ""), "node_id": node, "answer": response} for node, response in found.items()]
    return json_response({"asked": len(living | set(found)), "answers": sorted(answers, key=_by_name)})


def describe_member(member: Member, round_trip_s: float | None = None) -> dict[str, Any]:
    """Return a member's public JSON form. `round_trip_s` is None until a probe succeeds."""
    return {
        "name": member.name,
        "node_id": member.node_id,
        "state": member.state,
        "address": member.address,
        "tags": dict(member.tags),
        "incarnation": member.incarnation,
        "role": member.role,
        "slots": member.slots,
        "busy": member.busy,
        "round_trip_s": round(round_trip_s, 6) if round_trip_s is not None else None,
        **describe_route(member),
    }


def describe_release(member: Member) -> dict[str, Any]:
    """Return a member's release, newest supported state format and app version."""
    links = {"direct_links": True} if member.direct_links else {}
    apps = {"accepts_apps": True} if member.accepts_apps else {}
    release = {"release": member.release, "format": member.format, "protocol_level": member.protocol_level}
    return {**release, "app": member.app, **links, **apps}


def _by_name(one: dict[str, Any]) -> tuple[str, str]:
    return one["name"], one["node_id"]


ROUTES = [
    Route("/members", list_members),
    Route("/event", send_event, methods=["POST"]),
    Route("/query", send_query, methods=["POST"]),
]
