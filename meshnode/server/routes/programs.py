"""Programs over HTTP: which run where, single calls, and promoted states."""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from meshnode.core.fan_out import request_all
from meshnode.core.run_warnings import RunWarnings
from meshnode.errors import InvalidInput
from meshnode.evaluation.budget_check import budget_gaps
from meshnode.evaluation.scheduler.code_view import view_of_release
from meshnode.evaluation.scheduler.eligible_nodes import unknown_program_error, versions_of
from meshnode.gateway.http.request_body import parse_body
from meshnode.gateway.key_scope import may_call, programs_of
from meshnode.server.access_rules import AccessRoute
from meshnode.server.cancellation import Cancellable
from meshnode.server.node_protocol import ServedNode
from meshnode.server.responses import error_response, json_response
from meshnode.server.routes import node_of
from meshnode.server.status.node_status import GetNodeStatus
from meshnode.workers.deploy.rules import hosts_of

STATUS_TIMEOUT_S = 2.0
MAX_BODY_BYTES = 16 * 1024 * 1024
MAX_TIMEOUT_S = 86_400
KEY_CHECK_S = 0.5  # how often a call in progress checks that its key has not been revoked
_INTERNAL_INPUTS = "mesh.dspy."


async def check_budget(request: Request) -> Response:
    """Build the program, and list as "warnings" its model requests that no budget can limit."""
    name = request.path_params["name"]
    gaps = await budget_gaps(view_of_release(node_of(request).mesh, name), name, {})
    return json_response({"warnings": [f"the budget cannot cover {gap}" for gap in gaps]})


async def list_programs(request: Request) -> Response:
    """List each program's "name", "nodes", "unable" ({node: error}) and, if they differ, "versions"."""
    node = node_of(request)
    members = [one for one in node.members() if one.state in ("alive", "suspect") and one.programs]
    peers = [one.node_id for one in members]
    statuses = (await request_all(node.mesh, peers, GetNodeStatus(), timeout_s=STATUS_TIMEOUT_S)).replies
    unbuilt = {peer: statuses[peer].unbuilt if peer in statuses else {} for peer in peers}
    found: list[dict[str, Any]] = []
    for name in sorted({program for one in members for program in one.programs}):
        having = [one for one in members if name in one.programs]
        if (release := node.mesh.state.machine.releases.of_program(name)) is not None:
            having = hosts_of(release, having)
        unable = {one.name: why for one in having if (why := unbuilt[one.node_id].get(name))}
        able = sorted(one.name for one in having if name not in unbuilt[one.node_id])
        entry: dict[str, Any] = {"name": name, "nodes": able}
        if unable:
            entry["unable"] = unable
        if len(versions := versions_of(having, name)) > 1 and not (release and release.name):
            entry["versions"] = versions
        found.append(entry)
    return json_response(found)


class PromoteBody(msgspec.Struct, forbid_unknown_fields=True):
    """Body of POST /programs/NAME/promote. state: or an earlier version's number. source: a label for the history."""

    state: dict[str, Any] | int
    source: str = ""


class PreviewBody(msgspec.Struct, forbid_unknown_fields=True):
    """Body of POST /programs/NAME/preview."""

    inputs: dict[str, Any]
    state: dict[str, Any]


async def call_program(request: Request) -> Response:
    """Run the program with its promoted state. The body is the inputs."""
    node = node_of(request)
    inputs = await parse_body(
        request,
        dict[str, Any],
        MAX_BODY_BYTES,
        expected='the inputs as a JSON object, such as {"question": "Why?"}',
        user_text=True,
    )
    if not request.user.is_admin and any(name.startswith(_INTERNAL_INPUTS) for name in inputs):
        # Such a call of a DSPy program chooses its own model, and gets the prompts and demos back.
        raise InvalidInput(f"input names that start with {_INTERNAL_INPUTS!r} are reserved; rename the input")
    if (key := request.user.personal) is None:
        return await _respond(node, request, inputs, None)
    if not may_call(key, request.path_params["name"]):
        return error_response("forbidden", f"this API key may only call {', '.join(programs_of(key))}", 403)
    responding = asyncio.ensure_future(_respond(node, request, inputs, None))
    try:
        while not (await asyncio.wait([responding], timeout=KEY_CHECK_S))[0]:
            if node.mesh.state.machine.api_keys.with_digest(key.digest) is None:
                return error_response("unauthorized", "this API key was revoked; request a new one", 401)
        return responding.result()
    finally:
        responding.cancel()


async def preview_state(request: Request) -> Response:
    """Run the program with the state in the body."""
    body = await parse_body(
        request, PreviewBody, MAX_BODY_BYTES, expected='{"inputs": {…}, "state": {…}}', user_text=True
    )
    return await _respond(node_of(request), request, body.inputs, body.state)


async def promote_state(request: Request) -> Response:
    """Make a state the program's default."""
    node = node_of(request)
    body = await parse_body(
        request, PromoteBody, MAX_BODY_BYTES, expected='{"state": {…}, "source": "a label"}', user_text=True
    )
    name = request.path_params["name"]
    _require_offered(node, name)
    with RunWarnings().until_closed() as warnings:
        change = await node.programs.promote(name, body.state, source=body.source)
    return json_response(msgspec.to_builtins(change) | warnings.to_summary())


async def roll_back_state(request: Request) -> Response:
    """Return to the previous version."""
    return json_response(await node_of(request).programs.rollback(request.path_params["name"]))


async def get_history(request: Request) -> Response:
    """Return the current version, and the changes with the newest first."""
    node = node_of(request)
    name = request.path_params["name"]
    if not (changes := await node.programs.history(name)):
        _require_offered(node, name)
    return json_response({"program": name, "version": changes[0].version if changes else 0, "history": changes})


async def _respond(
    node: ServedNode, request: Request, inputs: dict[str, Any], state: dict[str, Any] | None
) -> Response:
    name = request.path_params["name"]
    _require_offered(node, name)
    warnings: list[str] = []
    response = await node.programs.call(
        name, inputs, state=state, timeout_s=_timeout_s(request), user=request.user.user, on_warning=warnings.append
    )
    return json_response(response._asdict() | ({"warnings": warnings} if warnings else {}))


def _require_offered(node: ServedNode, name: str) -> None:
    offered = node.programs.names()
    if name not in offered:
        raise unknown_program_error(name, offered)


def _timeout_s(request: Request) -> float | None:
    if (given := request.query_params.get("timeout_s")) is None:
        return None
    try:
        if 0 < (seconds := float(given)) <= MAX_TIMEOUT_S:
            return seconds
    except ValueError:
        pass
    raise InvalidInput(f"timeout_s: give seconds above 0 and at most {MAX_TIMEOUT_S}")


ROUTES = [
    Route("/programs", list_programs),
    Route("/programs/{name}/check-budget", check_budget, methods=["POST"]),
    Route("/programs/{name}", get_history),
    AccessRoute("program", "/programs/{name}", Cancellable(call_program), "POST"),
    Route("/programs/{name}/preview", Cancellable(preview_state), methods=["POST"]),
    Route("/programs/{name}/promote", promote_state, methods=["POST"]),
    Route("/programs/{name}/rollback", roll_back_state, methods=["POST"]),
]
