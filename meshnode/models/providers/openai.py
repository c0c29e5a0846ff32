"""Provider for OpenAI and compatible servers. Requests pass through almost unchanged.

Only two fields are set: `model`, to the upstream name, and `stream_options.include_usage` for streaming chats, without
which servers omit token usage. The usage event is hidden from clients that did not request it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Collection, Mapping
from functools import partial
from typing import Any

from meshnode.core.config.models import ModelSettings
from meshnode.models.endpoints.profile import EndpointProfile
from meshnode.models.http_client import HttpConnectionPool, UpstreamResponse
from meshnode.models.json_bodies import encode
from meshnode.models.providers.http_responses import (
    StreamsWithUsage,
    buffered_response,
    forwarded_headers,
    streamed_response,
)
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
        self._max_output_tokens = settings.max_output_tokens
        self._streams = StreamsWithUsage()
        headers = {**settings.extra_headers(), **headers}
        self.server = HttpConnectionPool(settings.base or BASE, headers, connect_timeout_s=settings.connect_timeout_s)
        self.profile = EndpointProfile(settings, self.forms, self.server)

    async def generate(self, call: Call) -> Answer:
        """Return a complete response."""
        if call.form == "stored_response":
            return await self._stored_response(call)
        return buffered_response(await self._post(call, {}))

    async def stream(self, call: Call) -> Answer:
        """Return a streamed response."""
        if call.form == "stored_response":
            return await self._stored_response(call)
        return await self._streams.request(call, partial(self._post, call))

    async def embed(self, call: Call) -> Answer:
        """Return embeddings for the input texts."""
        return await self.generate(call)

    def post(self, path: str, body: bytes, headers: Mapping[str, str]) -> Awaitable[UpstreamResponse]:
        """Send a request to one of the server's routes."""
        if (ollama := self.profile.ollama) is not None:
            return ollama.post(path, body, headers, self._max_output_tokens)
        return self.server.post(path, body, headers)

    async def is_reachable(self) -> bool:
        """Return whether the server responds."""
        return await self.server.is_reachable()

    async def aclose(self) -> None:
        """Close all connections."""
        await self.server.aclose()

    async def _stored_response(self, call: Call) -> Answer:
        request = StoredResponseRequest.of(call)
        reply = await (self.server.post(request.path, b"") if request.cancel else self.server.get(request.path))
        if reply.status == 200 and reply.body is not None:  # the object of a failed response is not an error here
            return Answer(200, reply.body, headers=forwarded_headers(reply.headers))
        response = await streamed_response(reply) if call.stream else buffered_response(reply)
        if response.status in NO_SUCH_PATH:  # the id is missing, not the model
            response.headers = {**response.headers, VERDICT: Verdict.UNSUPPORTED.value}
        return response

    def _post(self, call: Call, changes: dict[str, Any]) -> Awaitable[UpstreamResponse]:
        body = encode({**call.fields, "model": self._model or call.model, **changes})
        return self.post(PATHS[call.form], body, call.headers)
