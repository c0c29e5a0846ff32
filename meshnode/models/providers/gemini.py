"""Gemini provider: translates OpenAI chat completions and embeddings."""

from __future__ import annotations

from collections.abc import Collection
from urllib.parse import quote

from meshnode.core.config.models import ModelSettings
from meshnode.core.sse import DONE_EVENT
from meshnode.models.http_client import Reply, Server
from meshnode.models.json_bodies import encode, object_of
from meshnode.models.providers.anthropic import asks_usage
from meshnode.models.providers.http_responses import as_openai, begun, passed, whole
from meshnode.models.request_types import Answer, Call, Form
from meshnode.models.token_usage import Counted, usage_in
from meshnode.models.translation.chat_to_gemini import ChatOfGemini, from_embeddings, to_chat, to_embeddings, to_gemini
from meshnode.models.translation.stream import Translated

BASE = "https://generativelanguage.googleapis.com/v1beta"
_API = "gemini"


class Gemini:
    """Provider for the Gemini API."""

    forms: Collection[Form] = ("chat", "embeddings")

    def __init__(self, settings: ModelSettings, key: str | None) -> None:
        headers = {"x-goog-api-key": key} if key is not None else {}
        self._model = settings.model
        self._server = Server(settings.base or BASE, headers, connect_timeout_s=settings.connect_timeout_s)

    async def generate(self, call: Call) -> Answer:
        """Return a complete response."""
        answer = whole(await self._ask(call, "generateContent"), _API)
        if answer.status >= 400:
            return as_openai(answer)
        said = encode(to_chat(object_of(answer.body or b""), self._name(call)))
        return Answer(answer.status, said, headers=answer.headers, usage=usage_in(said))

    async def stream(self, call: Call) -> Answer:
        """Return a streamed response."""
        reply = await self._ask(call, "streamGenerateContent?alt=sse")
        said = await begun(reply, _API)
        if isinstance(said, Answer):
            return as_openai(said)
        chunks = Translated(said, ChatOfGemini(self._name(call)), last=DONE_EVENT)
        return Answer(reply.status, chunks=Counted(chunks, show=asks_usage(call.body)), headers=passed(reply.headers))

    async def embed(self, call: Call) -> Answer:
        """Return embeddings for the input texts."""
        asked, model = object_of(call.body), self._name(call)
        body = encode(to_embeddings(asked, model))
        answer = whole(await self._server.post(f"models/{quote(model)}:batchEmbedContents", body), _API)
        if answer.status >= 400:
            return as_openai(answer)
        said = from_embeddings(object_of(answer.body or b""), model, asked.get("encoding_format"))
        return Answer(answer.status, encode(said), headers=answer.headers)

    async def is_there(self) -> bool:
        """Return whether the server responds."""
        return await self._server.is_there()

    async def aclose(self) -> None:
        """Close all connections."""
        await self._server.aclose()

    def _name(self, call: Call) -> str:
        return (self._model or call.model).removeprefix("models/")

    async def _ask(self, call: Call, method: str) -> Reply:
        body = encode(to_gemini(object_of(call.body)))
        return await self._server.post(f"models/{quote(self._name(call))}:{method}", body)
