"""Lets a provider accept every API format by translating unsupported ones to OpenAI chat completions.

An OpenAI-compatible server may or may not support the newer formats, so each is tried natively first. If the path does
not exist and the translated request succeeds, later requests are translated directly.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, NamedTuple

import msgspec

from meshnode.errors import InvalidInput
from meshnode.models.json_bodies import encode, object_of
from meshnode.models.providers import Provider
from meshnode.models.request_types import Answer, Backend, Call, Form
from meshnode.models.translation import anthropic_to_chat, responses_output, responses_to_chat
from meshnode.models.translation.reasoning import without_foreign_reasoning
from meshnode.models.translation.responses_tools import ResponsesTools
from meshnode.models.translation.standard_chat import adapt_to_rejection, to_standard_chat, with_completion_tokens
from meshnode.models.translation.stream import TranslationFilter, Translator
from meshnode.models.upstream_errors import NO_SUCH_PATH, error_of

IGNORED_TOOLS = "x-meshnode-ignored-tools"
_FORMAT_HEADERS = ("anthropic-", "openai-")  # specific to the client's API format


class _Converters(NamedTuple):
    """Converters between one API format and chat completions. The last argument of each is the client's request."""

    to_chat: Callable[[Mapping[str, Any]], dict[str, Any]]
    from_chat: Callable[[Mapping[str, Any], Mapping[str, Any]], dict[str, Any]]
    events: Callable[[Mapping[str, Any]], Translator]


_CONVERTERS: dict[Form, _Converters] = {
    "messages": _Converters(
        anthropic_to_chat.to_chat, anthropic_to_chat.from_chat, anthropic_to_chat.ChatToMessagesStream
    ),
    "responses": _Converters(
        responses_to_chat.to_chat, responses_output.from_chat, responses_output.ChatToResponsesStream
    ),
}


def backend_of(provider: Provider) -> Backend:
    """Wrap a provider as a backend that accepts every API format."""
    supported = set(provider.forms)
    known: set[Form] = {"chat", "embeddings"}  # formats that never fall back, whatever the response

    def send(call: Call) -> Awaitable[Answer]:
        return provider.stream(call) if call.stream else provider.generate(call)

    extended_chat = getattr(provider, "extended_chat", False)
    via_chat = _ChatFallback(send, extended_chat).send

    async def answer_any(call: Call) -> Answer:
        form = call.form
        if form == "embeddings":
            if form not in supported:
                raise InvalidInput(f"the model {call.model!r} does not support embeddings; use an embedding model")
            return await provider.embed(call)
        if form not in supported:
            return await via_chat(call)
        body = without_foreign_reasoning(form, call.body, signed_only=extended_chat)
        answer = await send(call if body is call.body else msgspec.structs.replace(call, body=body))
        if form in known or answer.status not in NO_SUCH_PATH:
            if answer.status < 400:
                known.add(form)
            return answer
        other = await via_chat(call)
        if other.status < 400:
            supported.discard(form)
        return other

    return lambda call: send(call) if call.form == "chat" and "chat" in supported else answer_any(call)


class _ChatFallback:
    """Serves Messages and Responses requests from a chat backend, which may or may not accept extended chat."""

    def __init__(self, backend: Backend, extended_chat: bool) -> None:
        self._backend = backend
        self._extended_chat = extended_chat
        self._rejects_max_tokens = False

    async def send(self, call: Call) -> Answer:
        converters, request = _CONVERTERS[call.form], object_of(call.body)
        chat = converters.to_chat(request)
        answer = await (self._post(call, chat) if self._extended_chat else self._post_standard(call, chat))
        if call.form == "responses" and (ignored := ResponsesTools(request).ignored):
            answer.headers = {**answer.headers, IGNORED_TOOLS: ", ".join(ignored)}
        if answer.body is None:
            answer.chunks.add(TranslationFilter(converters.events(request)))
        elif answer.status < 400:
            answer.body = encode(converters.from_chat(object_of(answer.body), request))
        elif call.form == "messages":
            message = error_of(answer.body).get("message") or answer.body.decode(errors="replace") or "refused"
            answer.body = encode(anthropic_to_chat.error_body(answer.status, str(message)))
        return answer

    async def _post(self, call: Call, chat: Mapping[str, Any]) -> Answer:
        headers = {name: value for name, value in call.headers.items() if not name.startswith(_FORMAT_HEADERS)}
        return await self._backend(msgspec.structs.replace(call, form="chat", body=encode(chat), headers=headers))

    async def _post_standard(self, call: Call, chat: dict[str, Any]) -> Answer:
        """Send a request, adapting it and retrying whenever the server rejects one of its fields.

        Each retry removes a field, so the loop ends.
        """
        chat = to_standard_chat(chat)
        if self._rejects_max_tokens:
            chat = with_completion_tokens(chat)
        answer = await self._post(call, chat)
        while answer.status in (400, 422) and (adapted := adapt_to_rejection(chat, answer.body or b"")):
            chat = adapted
            answer = await self._post(call, chat)
        if answer.status < 400 and "max_completion_tokens" in chat:
            self._rejects_max_tokens = True
        return answer
