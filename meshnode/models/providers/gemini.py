"""Gemini provider: its own format passes through, and OpenAI chat completions and embeddings are translated."""

from __future__ import annotations

from collections.abc import Collection
from urllib.parse import quote

import msgspec

from meshnode.core.config.models import ModelSettings
from meshnode.core.sse import DONE_EVENT
from meshnode.models.endpoints.profile import EndpointProfile
from meshnode.models.http_client import HttpConnectionPool, UpstreamResponse
from meshnode.models.json_bodies import encode, object_of
from meshnode.models.providers.http_responses import as_openai, buffered_response, includes_usage, streamed_response
from meshnode.models.request_types import Answer, Call, Form
from meshnode.models.responses.token_usage import UsageCounter
from meshnode.models.translation.chat_to_gemini import (
    GeminiToChatStream,
    from_embeddings,
    to_chat,
    to_embeddings,
    to_gemini,
)
from meshnode.models.translation.stream import TranslationFilter

BASE = "https://generativelanguage.googleapis.com/v1beta"


class Gemini:
    """Provider for the Gemini API."""

    extended_chat = True
    forms: Collection[Form] = ("chat", "embeddings", "gemini")

    def __init__(self, settings: ModelSettings, key: str | None) -> None:
        headers = {"x-goog-api-key": key} if key is not None else {}
        self._model = settings.model
        headers = {**settings.extra_headers(), **headers}
        self._server = HttpConnectionPool(settings.base or BASE, headers, connect_timeout_s=settings.connect_timeout_s)
        self.profile = EndpointProfile(settings, self.forms, self._server, "models?pageSize=1000")

    async def generate(self, call: Call) -> Answer:
        """Return a complete response."""
        if call.form == "gemini":
            return buffered_response(await self._post_native(call))
        return self._as_chat(call, buffered_response(await self._post(call, "generateContent")))

    async def stream(self, call: Call) -> Answer:
        """Return a streamed response."""
        if call.form == "gemini":
            return await streamed_response(await self._post_native(call))
        answer = await streamed_response(await self._post(call, "streamGenerateContent?alt=sse"))
        if answer.body is not None:
            return self._as_chat(call, answer)
        answer.chunks.add(
            TranslationFilter(GeminiToChatStream(self._name(call), object_of(call.body)), last=DONE_EVENT)
        )
        answer.chunks.add(UsageCounter(show=includes_usage(call)))
        return answer

    async def embed(self, call: Call) -> Answer:
        """Return embeddings for the input texts."""
        request, model = object_of(call.body), self._name(call)
        body = encode(to_embeddings(request, model))
        answer = buffered_response(await self._server.post(f"models/{quote(model)}:batchEmbedContents", body))
        if answer.status >= 400:
            return as_openai(answer)
        result = from_embeddings(object_of(answer.body or b""), model, request.get("encoding_format"))
        return Answer(answer.status, encode(result), headers=answer.headers, usage=answer.usage)

    async def is_reachable(self) -> bool:
        """Return whether the server responds."""
        return await self._server.is_reachable()

    async def aclose(self) -> None:
        """Close all connections."""
        await self._server.aclose()

    def _as_chat(self, call: Call, answer: Answer) -> Answer:
        """Translate a buffered response. A server may send one even if the request was for a stream."""
        if answer.status >= 400:
            return as_openai(answer)
        body = encode(to_chat(object_of(answer.body or b""), self._name(call), object_of(call.body)))
        return Answer(answer.status, body, headers=answer.headers, usage=answer.usage)

    def _name(self, call: Call) -> str:
        return (self._model or call.model).removeprefix("models/")

    async def _post_native(self, call: Call) -> UpstreamResponse:
        fields = {name: value for name, value in call.fields.items() if name not in ("model", "method", "stream")}
        method = quote(msgspec.json.decode(call.fields["method"], type=str)) + ("?alt=sse" if call.stream else "")
        return await self._server.post(f"models/{quote(self._name(call))}:{method}", encode(fields))

    async def _post(self, call: Call, method: str) -> UpstreamResponse:
        body = encode(to_gemini(object_of(call.body), self._name(call)))
        return await self._server.post(f"models/{quote(self._name(call))}:{method}", body)
