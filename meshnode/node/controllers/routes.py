"""HTTP routes for controller advice and decisions.

GET /advice    each node's parameters and recent decisions
POST /advice   {"undo": "NODE:NUMBER"} reverts a decision and {"take": …} applies advice; NODE is optional if
               unambiguous. {"allow": "workers", "mode": "act", "min": 1, "max": 8} configures a controller on
               all nodes, or on {"node": NAME}, until they restart
"""

from __future__ import annotations

from typing import Any

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from meshnode.core.audit import audit
from meshnode.core.fan_out import MAX_POLLED, request_all
from meshnode.core.text.suggestions import did_you_mean
from meshnode.errors import InvalidInput
from meshnode.gateway.http.request_body import parse_body
from meshnode.mesh import Member
from meshnode.mesh import Request as Question
from meshnode.node.controllers.engine import plain
from meshnode.node.controllers.service import Advice, ConfigureController, GetAdvice, ResolveDecision
from meshnode.server.node_protocol import ServedNode
from meshnode.server.responses import json_response
from meshnode.server.routes import node_of

MAX_BODY_BYTES = 4096
REQUEST_TIMEOUT_S = 5.0


class AdviceAction(msgspec.Struct, forbid_unknown_fields=True):
    """The body of POST /advice: one of undo, take and allow."""

    undo: str | None = None
    take: str | None = None
    allow: str | None = None
    node: str | None = None
    mode: Any = msgspec.UNSET
    min: Any = msgspec.UNSET
    max: Any = msgspec.UNSET


async def list_advice(request: Request) -> Response:
    """List the advice of all live nodes that have controllers; with `?sample`, of this node and a few others."""
    node = node_of(request)
    members, me = _living(node), node.mesh.me.node_id
    if "sample" in request.query_params:
        members = sorted(members, key=lambda member: member.node_id != me)[:MAX_POLLED]
    return json_response([_described(*advised) for advised in await _fan_out(node, members, GetAdvice())])


async def apply_action(request: Request) -> Response:
    """Apply an action, and respond with the updated decision or the nodes that were configured."""
    node = node_of(request)
    wanted = await parse_body(request, AdviceAction, MAX_BODY_BYTES)
    if wanted.allow is not None:
        nodes = await _allow(node, wanted.allow, wanted)
        audit("advice.allow", target=wanted.allow, nodes=nodes)
        return json_response({"nodes": nodes})
    if (decision := wanted.undo or wanted.take) is None:
        raise InvalidInput("specify an action: undo, take or allow")
    member, number = await _found(node, decision)
    turn = ResolveDecision("undo" if wanted.undo is not None else "take", number)
    done = await node.mesh.request(member.node_id, turn, timeout_s=REQUEST_TIMEOUT_S)
    audit("advice.undo" if wanted.undo is not None else "advice.take", target=f"{member.name}:{number}")
    return json_response({"node": member.name, **plain([done])[0]})


async def _allow(node: ServedNode, kind: str, wanted: AdviceAction) -> list[str]:
    given = {name: getattr(wanted, name) for name in ("mode", "min", "max")}
    values = {name: value for name, value in given.items() if value is not msgspec.UNSET}
    members = [member for member in _living(node) if wanted.node in (None, member.name, member.node_id)]
    if not members:
        hint = did_you_mean(wanted.node or "", (member.name for member in _living(node)), end=" ")
        raise InvalidInput(f"no live node is named {wanted.node!r}; {hint}see `meshnode members`")
    done = await _fan_out(node, members, ConfigureController(kind, values))
    if not done:
        raise InvalidInput("none of these nodes has controllers, because they are clients")
    return [member.name for member, _ in done]


async def _found(node: ServedNode, decision: str) -> tuple[Member, int]:
    """Resolve "NODE:NUMBER" or "NUMBER" to a member and a decision number."""
    name, _, digits = decision.rpartition(":")
    if not digits.isascii() or not digits.isdecimal() or len(digits) > 15:
        raise InvalidInput(f"{decision!r} is not a decision id; use NUMBER or NODE:NUMBER")
    number, advised = int(digits), await _advised(node)
    if name:
        found = [member for member, _ in advised if name in (member.name, member.node_id)]
    else:
        found = [member for member, advice in advised if any(one.number == number for one in advice.decisions)]
    if not found:
        raise InvalidInput(f"there is no decision {decision}; see `meshnode advice`")
    if len(found) > 1:
        candidates = ", ".join(f"{member.name if not name else member.node_id}:{number}" for member in found)
        raise InvalidInput(f"{len(found)} nodes have a decision {decision}; specify one: {candidates}")
    return found[0], number


async def _advised(node: ServedNode) -> list[tuple[Member, Advice]]:
    return await _fan_out(node, _living(node), GetAdvice())


def _living(node: ServedNode) -> list[Member]:
    return [member for member in node.members() if member.state == "alive" and member.role == "node"]


async def _fan_out[R](node: ServedNode, members: list[Member], question: Question[R]) -> list[tuple[Member, R]]:
    """Send a request to members and return the successful responses. Re-raises InvalidInput."""
    by_id = {member.node_id: member for member in members}
    responses = await request_all(node.mesh, by_id, question, timeout_s=REQUEST_TIMEOUT_S)
    for error in responses.errors.values():
        if isinstance(error, InvalidInput):
            raise error
    return [(by_id[node_id], reply) for node_id, reply in responses.replies.items()]


def _described(member: Member, advice: Advice) -> dict[str, Any]:
    return {
        "node": member.name,
        "node_id": member.node_id,
        "knobs": advice.knobs,
        "decisions": plain(advice.decisions),
    }


ROUTES = [Route("/advice", list_advice), Route("/advice", apply_action, methods=["POST"])]
