"""Anthropic provider: Messages requests pass through, and chat completions are translated."""

from __future__ import annotations

import re
from collections.abc import Collection

from meshnode.core.config.models import ModelSettings
from meshnode.core.sse import DONE_EVENT
from meshnode.models.endpoints.profile import EndpointProfile
from meshnode.models.http_client import HttpConnectionPool, UpstreamResponse
from meshnode.models.json_bodies import encode, object_of
from meshnode.models.providers.http_responses import as_openai, buffered_response, includes_usage, streamed_response
from meshnode.models.request_types import ANTHROPIC_FORMS, PATHS, Answer, Call, Form
from meshnode.models.responses.token_usage import UsageCounter
from meshnode.models.translation.chat_to_anthropic import MessagesToChatStream, to_chat, to_messages, usual_max_output
from meshnode.models.translation.stream import TranslationFilter

BASE = "https://api.anthropic.com/v1"
VERSION = {"anthropic-version": "2023-06-01"}
MIN_DEFAULT_OUTPUT = 2048
_STATED_MAXIMUM = re.compile(rb"max_tokens: \d+ (?:>|\\u003e) (\d{1,9})")
_OUTPUT_LIMIT = re.compile(rb"max_(?:completion_|output_)?tokens|output tokens|context (?:length|limit|size)")


class Anthropic:
    """Provider for the Anthropic API."""

    extended_chat = True
    forms: Collection[Form] = ("messages", "chat", "count_tokens")

    def __init__(self, settings: ModelSettings, key: str | None) -> None:
        headers = {"x-api-key": key} if key is not None else {}
        self._model = settings.model
        headers = {**settings.extra_headers(), **headers}
        self._server = HttpConnectionPool(settings.base or BASE, headers, connect_timeout_s=settings.connect_timeout_s)
        self.profile = EndpointProfile(settings, self.forms, self._server, "models?limit=1000", VERSION)

    async def generate(self, call: Call) -> Answer:
        """Return a complete response."""
        answer = buffered_response(await self._post(call))
        return answer if call.form in ANTHROPIC_FORMS else _as_chat(answer)

    async def stream(self, call: Call) -> Answer:
        """Return a streamed response."""
        answer = await streamed_response(await self._post(call))
        if call.form == "messages":
            return answer
        if answer.body is not None:
            return _as_chat(answer)
        answer.chunks.add(TranslationFilter(MessagesToChatStream(), last=DONE_EVENT))
        answer.chunks.add(UsageCounter(show=includes_usage(call)))
        return answer

    async def embed(self, call: Call) -> Answer:
        """Unsupported, and never called because `forms` excludes embeddings."""
        raise NotImplementedError

    async def is_reachable(self) -> bool:
        """Return whether the server responds."""
        return await self._server.is_reachable()

    async def aclose(self) -> None:
        """Close all connections."""
        await self._server.aclose()

    async def _post(self, call: Call) -> UpstreamResponse:
        model = self._model or call.model
        if call.form in ANTHROPIC_FORMS:
            body = encode({**call.fields, "model": model})
            return await self._server.post(PATHS[call.form], body, {**VERSION, **call.headers})
        chat = {**object_of(call.body), "model": model}
        if chat.get("max_completion_tokens") or chat.get("max_tokens"):
            return await self._server.post("messages", encode(to_messages(chat)), VERSION)
        await self.profile.load(call.model)
        limit = self.profile.max_output_tokens or usual_max_output(model)
        while True:  # our own limit may exceed the model's, or the room that the prompt leaves
            reply = await self._server.post("messages", encode(to_messages(chat, limit)), VERSION)
            error = reply.body or b"" if reply.status in (400, 422) else b""
            if (stated := _STATED_MAXIMUM.search(error)) and 0 < int(stated[1]) < limit:
                limit = int(stated[1])
                self.profile.learn_max_output(limit)
            elif limit >= 2 * MIN_DEFAULT_OUTPUT and _OUTPUT_LIMIT.search(error):
                limit //= 2
            else:
                return reply


def _as_chat(answer: Answer) -> Answer:
    """Translate a buffered response. A server may send one even if the request was for a stream."""
    if answer.status >= 400:
        return as_openai(answer)
    body = encode(to_chat(object_of(answer.body or b"")))
    return Answer(answer.status, body, headers=answer.headers, usage=answer.usage)
