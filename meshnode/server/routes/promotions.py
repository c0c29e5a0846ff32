"""Single calls and promoted states of a program over HTTP."""

from __future__ import annotations

import asyncio
from typing import Any, TypeVar

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.text.json_text import from_json
from meshnode.core.text.suggestions import did_you_mean
from meshnode.errors import InvalidInput, UnknownMethod
from meshnode.server.access_rules import AccessRoute
from meshnode.server.cancellation import Cancellable
from meshnode.server.gateway.key_scope import may_call, programs_of
from meshnode.server.node_protocol import ServedNode
from meshnode.server.request_body import read_body
from meshnode.server.responses import error_response, json_response

MAX_BODY_BYTES = 16 * 1024 * 1024
MAX_TIMEOUT_S = 86_400
KEY_CHECK_S = 0.5  # how often a call in progress checks that its key has not been revoked
_INTERNAL_INPUTS = "mesh.dspy."

T = TypeVar("T")


class PromoteBody(msgspec.Struct, forbid_unknown_fields=True):
    """Body of POST /programs/NAME/promote. source: a label for the history."""

    state: dict[str, Any]
    source: str = ""


class PreviewBody(msgspec.Struct, forbid_unknown_fields=True):
    """Body of POST /programs/NAME/preview."""

    inputs: dict[str, Any]
    state: dict[str, Any]


class PromotionRoutes:
    """Handlers for /programs/NAME."""

    def __init__(self, node: ServedNode) -> None:
        self._node = node

    def routes(self) -> list[Route]:
        """Return the routes to mount."""
        return [
            Route("/programs/{name}", self.history),
            AccessRoute("program", "/programs/{name}", Cancellable(self.call), "POST"),
            Route("/programs/{name}/preview", Cancellable(self.preview), methods=["POST"]),
            Route("/programs/{name}/promote", self.promote, methods=["POST"]),
            Route("/programs/{name}/rollback", self.rollback, methods=["POST"]),
        ]

    async def call(self, request: Request) -> Response:
        """Run the program with its promoted state. The body is the inputs."""
        inputs = await _read(request, dict[str, Any], 'the inputs as a JSON object, such as {"question": "Why?"}')
        if not request.user.is_admin and any(name.startswith(_INTERNAL_INPUTS) for name in inputs):
            # Such a call of a DSPy program chooses its own model, and gets the prompts and demos back.
            raise InvalidInput(f"input names that start with {_INTERNAL_INPUTS!r} are reserved; rename the input")
        if (key := request.user.personal) is None:
            return await self._respond(request, inputs, None)
        if not may_call(key, request.path_params["name"]):
            return error_response("forbidden", f"this API key may only call {', '.join(programs_of(key))}", 403)
        responding = asyncio.ensure_future(self._respond(request, inputs, None))
        try:
            while not (await asyncio.wait([responding], timeout=KEY_CHECK_S))[0]:
                if self._node.mesh.state.machine.api_keys.with_digest(key.digest) is None:
                    return error_response("unauthorized", "this API key was revoked; request a new one", 401)
            return responding.result()
        finally:
            responding.cancel()

    async def preview(self, request: Request) -> Response:
        """Run the program with the state in the body."""
        body = await _read(request, PreviewBody, '{"inputs": {…}, "state": {…}}')
        return await self._respond(request, body.inputs, body.state)

    async def promote(self, request: Request) -> Response:
        """Make a state the program's default."""
        body = await _read(request, PromoteBody, '{"state": {…}, "source": "a label"}')
        name = request.path_params["name"]
        self._require_offered(name)
        return json_response(await self._node.programs.promote(name, body.state, source=body.source))

    async def rollback(self, request: Request) -> Response:
        """Return to the previous version."""
        return json_response(await self._node.programs.rollback(request.path_params["name"]))

    async def history(self, request: Request) -> Response:
        """Return the current version, and the changes with the newest first."""
        name = request.path_params["name"]
        if not (changes := await self._node.programs.history(name)):
            self._require_offered(name)
        return json_response({"program": name, "version": changes[0].version if changes else 0, "history": changes})

    async def _respond(self, request: Request, inputs: dict[str, Any], state: dict[str, Any] | None) -> Response:
        name = request.path_params["name"]
        self._require_offered(name)
        warnings: list[str] = []
        response = await self._node.programs.call(
            name, inputs, state=state, timeout_s=_timeout_s(request), user=request.user.user, on_warning=warnings.append
        )
        return json_response(response._asdict() | ({"warnings": warnings} if warnings else {}))

    def _require_offered(self, name: str) -> None:
        offered = self._node.programs.names()
        if name not in offered:
            hint = did_you_mean(name, offered, end=" ")
            raise UnknownMethod(f"no node has the program {name!r}; {hint}they have: {', '.join(offered) or 'none'}")


async def _read(request: Request, kind: type[T], expected: str) -> T:
    try:
        body: T = from_json(await read_body(request, MAX_BODY_BYTES), kind)
    except UNDECODABLE as error:
        raise InvalidInput(f"body: {error}; send {expected}") from None
    return body


def _timeout_s(request: Request) -> float | None:
    if (given := request.query_params.get("timeout_s")) is None:
        return None
    try:
        if 0 < (seconds := float(given)) <= MAX_TIMEOUT_S:
            return seconds
    except ValueError:
        pass
    raise InvalidInput(f"timeout_s: give seconds above 0 and at most {MAX_TIMEOUT_S}")
