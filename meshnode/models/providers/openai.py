"""Provider for OpenAI and compatible servers. Requests pass through almost unchanged.

Only two fields are set: `model`, to the upstream name, and `stream_options.include_usage` for streaming chats, without
which servers omit token usage. The usage event is hidden from clients that did not request it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Collection
from typing import Any

import msgspec

from meshnode.core.config.models import ModelSettings
from meshnode.models.endpoints.profile import EndpointProfile
from meshnode.models.http_client import HttpConnectionPool, UpstreamResponse
from meshnode.models.json_bodies import encode
from meshnode.models.providers.http_responses import buffered_response, forwarded_headers, streamed_response
from meshnode.models.request_types import PATHS, Answer, Call, Form
from meshnode.models.responses.upstream_errors import NO_SUCH_PATH
from meshnode.models.responses.verdicts import VERDICT, Verdict
from meshnode.models.routing.stored_responses import StoredResponseRequest

BASE = "https://api.openai.com/v1"


class OpenAI:
    """Provider for an OpenAI-compatible API."""

    forms: Collection[Form] = (*PATHS, "stored_response")

    def __init__(self, settings: ModelSettings, key: str | None) -> None:
        headers = {}
        if key is not None:
            headers = {"api-key": key} if settings.api == "azure" else {"authorization": f"Bearer {key}"}
        self._model = settings.model
        self._reports_usage = True
        headers = {**settings.extra_headers(), **headers}
        self._server = HttpConnectionPool(settings.base or BASE, headers, connect_timeout_s=settings.connect_timeout_s)
        self.profile = EndpointProfile(settings, self.forms, self._server)

    async def generate(self, call: Call) -> Answer:
        """Return a complete response."""
        if call.form == "stored_response":
            return await self._stored_response(call)
        return buffered_response(await self._post(call, {}))

    async def stream(self, call: Call) -> Answer:
        """Return a streamed response."""
        if call.form == "stored_response":
            return await self._stored_response(call)
        if call.form not in ("chat", "completions") or not self._reports_usage:
            return await self._stream(call, {}, show=True)
        given = call.fields.get("stream_options")
        options = msgspec.json.decode(given) if given is not None else None
        if options is not None and not isinstance(options, dict):
            return await self._stream(call, {}, show=True)  # let the server report the invalid value
        show = bool(options and options.get("include_usage"))
        answer = await self._stream(call, {"stream_options": {**(options or {}), "include_usage": True}}, show=show)
        if not show and answer.status in (400, 422) and b"stream_options" in (answer.body or b""):
            self._reports_usage = False  # the server does not support the option
            return await self._stream(call, {}, show=True)
        return answer

    async def embed(self, call: Call) -> Answer:
        """Return embeddings for the input texts."""
        return await self.generate(call)

    async def is_reachable(self) -> bool:
        """Return whether the server responds."""
        return await self._server.is_reachable()

    async def aclose(self) -> None:
        """Close all connections."""
        await self._server.aclose()

    async def _stored_response(self, call: Call) -> Answer:
        request = StoredResponseRequest.of(call)
        reply = await (self._server.post(request.path, b"") if request.cancel else self._server.get(request.path))
        if reply.status == 200 and reply.body is not None:  # the object of a failed response is not an error here
            return Answer(200, reply.body, headers=forwarded_headers(reply.headers))
        response = await streamed_response(reply) if call.stream else buffered_response(reply)
        if response.status in NO_SUCH_PATH:  # the id is missing, not the model
            response.headers = {**response.headers, VERDICT: Verdict.UNSUPPORTED.value}
        return response

    async def _stream(self, call: Call, changes: dict[str, Any], *, show: bool) -> Answer:
        return await streamed_response(await self._post(call, changes), show_usage=show)

    def _post(self, call: Call, changes: dict[str, Any]) -> Awaitable[UpstreamResponse]:
        body = encode({**call.fields, "model": self._model or call.model, **changes})
        return self._server.post(PATHS[call.form], body, call.headers)
