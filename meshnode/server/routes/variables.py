"""Variables over HTTP: `GET /variables` lists them, `GET /variables/NAME` reads, `POST /variables/NAME` writes.

Values arrive as strings and are parsed into the variable's type before they are written. A dict or list may also
arrive as itself.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any, Literal, cast, get_args

import msgspec
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route

from meshnode.core.audit import audit
from meshnode.core.host.setup_advice import start_with
from meshnode.core.text.parse_values import parse_typed
from meshnode.errors import InvalidInput
from meshnode.gateway.http.request_body import parse_body
from meshnode.mesh import Consistency
from meshnode.server.node_protocol import ServedNode
from meshnode.server.responses import error_response, json_response, to_json
from meshnode.server.routes import node_of
from meshnode.state.variables import Watch, catch_up
from meshnode.state.watch import CurrentWatch

MAX_BODY_BYTES = 1024 * 1024  # fits two maximum-length strings, fully escaped
BEAT_S = 5.0
_Given = str | dict[str, Any] | list[Any]


class VariableWriteBody(msgspec.Struct, forbid_unknown_fields=True):
    """Body of POST /variables/NAME. `kind` and the bounds apply only to `register`."""

    op: Literal["set", "cas", "register", "unregister"]
    value: _Given | None = None
    expected: _Given = ""
    metadata: dict[str, str] = {}
    kind: str = ""
    ge: float | None = None
    le: float | None = None
    choices: list[str] = []
    description: str = ""
    timeout_s: float = 10.0


async def list_variables(request: Request) -> Response:
    """List each variable's declaration, value and version."""
    node = node_of(request)
    await node.variables.state.freshness.require_known()
    return json_response(node.variables.describe())


async def get_variable(request: Request) -> Response:
    """Read a value at the level given by `?consistency=`."""
    node = node_of(request)
    name, consistency = request.path_params["name"], request.query_params.get("consistency", "cached")
    if consistency not in get_args(Consistency):
        raise InvalidInput(f"consistency {consistency!r}: must be one of {', '.join(get_args(Consistency))}")
    value = await node.variables.get(name, consistency=cast("Consistency", consistency))
    known = next((each for each in node.variables.describe() if each["name"] == name), None)
    stale = {} if node.variables.freshness == "current" else {"stale": True}
    holder = {"holder": known["holder"]} if known and known["holder"] else {}
    return json_response({"name": name, "value": value, "version": known["version"] if known else 0, **holder, **stale})


async def get_history(request: Request) -> Response:
    """Return a variable's retained changes, oldest first."""
    return json_response(await node_of(request).variables.history(request.path_params["name"]))


async def watch_variable(request: Request) -> Response:
    """Stream changes as JSON lines, starting from `?after=VERSION`. Empty lines are keepalives.

    `missed` is null, or the first and last version of a gap before this change.
    """
    node = node_of(request)
    name, after = request.path_params["name"], request.query_params.get("after")
    if after is not None and not after.isdecimal():
        raise InvalidInput(f"after {after!r}: a version must be a number")
    await node.variables.history(name)  # raises if there is no such variable
    if request.method == "HEAD":  # do not start an endless stream
        return Response(media_type="application/x-ndjson")
    watch = node.variables.watch(name, after=None if after is None else int(after))
    return _stream(watch, [])


async def watch_current(request: Request) -> Response:
    """Stream the current value of `?name=`, or of all variables, and then every change, as `watch_variable` does.

    The first line has the `names` that exist at `version`, so that a client that reconnects can infer removals.
    """
    variables = node_of(request).variables
    if request.method == "HEAD":
        return Response(media_type="application/x-ndjson")
    await variables.state.barrier("linearizable")  # the client may have seen newer values on another node
    watch = variables.watch(request.query_params.get("name"), current=True)
    assert isinstance(watch, CurrentWatch)
    await watch.wait_started()
    changes = watch.take()
    header = {"names": sorted({change.name for change in changes}), "version": variables.state.machine.version}
    return _stream(watch, [header, *changes])


def _stream(watch: Watch, first_lines: list[Any]) -> Response:
    async def lines() -> AsyncIterator[bytes]:
        next_change = asyncio.ensure_future(anext(watch, None))
        try:
            for line in first_lines:
                yield to_json(line) + b"\n"
            while True:
                done, _ = await asyncio.wait([next_change], timeout=BEAT_S)
                if not done:
                    yield b"\n"
                    continue
                if (change := next_change.result()) is None:  # the node is stopping
                    return
                yield to_json(change) + b"\n"
                next_change = asyncio.ensure_future(anext(watch, None))
        finally:
            next_change.cancel()
            watch.close()

    return StreamingResponse(lines(), media_type="application/x-ndjson")


async def write_variable(request: Request) -> Response:
    """Set, compare-and-set, register or unregister a variable. Browser requests require `page_edits`."""
    node = node_of(request)
    if "origin" in request.headers and not node.config.page_edits:
        return error_response(
            "edits_off", f"the dashboard is read-only; {start_with('--page-edits', 'the node')} to edit", 403
        )
    body = await parse_body(request, VariableWriteBody, MAX_BODY_BYTES, user_text=True)
    name, variables = request.path_params["name"], node.variables
    match body.op:
        case "set":
            timeout_s = await catch_up(variables.state, body.timeout_s)
            value = _value(node, name, body.value)
            version = await variables.set(name, value, metadata=body.metadata, timeout_s=timeout_s)
            audit("variable.set", target=name, version=version)
            return json_response({"name": name, "value": value, "version": version})
        case "cas":
            timeout_s = await catch_up(variables.state, body.timeout_s)
            expected, value = _value(node, name, body.expected), _value(node, name, body.value)
            swapped = await variables.cas(name, expected, value, metadata=body.metadata, timeout_s=timeout_s)
            if swapped:
                audit("variable.set", target=name)
            return json_response({"name": name, "swapped": swapped})
        case "register":
            await variables.register(
                name,
                body.kind,
                _read(name, "" if body.value is None else body.value, body.kind, body.choices),
                ge=body.ge,
                le=body.le,
                choices=_choices(body),
                description=body.description,
                timeout_s=body.timeout_s,
            )
            audit("variable.register", target=name)
            return json_response({"name": name, "registered": True})
        case "unregister":
            await variables.unregister(name, timeout_s=body.timeout_s)
            audit("variable.unregister", target=name)
            return json_response({"name": name, "registered": False})


def _value(node: ServedNode, name: str, text: _Given | None) -> Any:
    """Parse a value by the variable's type in the local copy, which must be up to date."""
    if text is None:
        raise InvalidInput('the request has no "value"; give one')
    node.variables.peek(name)  # raises if the variable is unknown
    known = node.variables.state.machine.variables.get(name)
    declaration = node.variables.declared[name] if known is None else known.declaration
    return _read(name, text, declaration.kind, list(declaration.choices or ()))


def _read(name: str, text: _Given, kind: str, choices: list[str]) -> Any:
    try:
        return parse_typed(text, kind, choices) if isinstance(text, str) else text
    except InvalidInput as error:
        raise InvalidInput(f"variable {name!r}: {error}") from None


def _choices(body: VariableWriteBody) -> Any:
    if not body.choices:
        return None
    # A module variable maps names to builders. Apps define the builders, so only the names matter here.
    return dict.fromkeys(body.choices, str) if body.kind == "module" else body.choices


ROUTES = [
    Route("/variables", list_variables),
    Route("/current-variables/watch", watch_current),
    Route("/variables/{name:path}/history", get_history),
    Route("/variables/{name:path}/watch", watch_variable),
    Route("/variables/{name:path}", get_variable, methods=["GET"]),
    Route("/variables/{name:path}", write_variable, methods=["POST"]),
]
