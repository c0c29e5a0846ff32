"""Lets a provider accept every API format by translating unsupported ones to OpenAI chat completions.

An OpenAI-compatible server may or may not support the newer formats, so each is tried natively first. If the path does
not exist and the translated request succeeds, later requests are translated directly.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import msgspec

from meshnode.errors import InvalidInput
from meshnode.models.json_bodies import encode, object_of
from meshnode.models.providers import Provider
from meshnode.models.request_types import Answer, Backend, Call, Form
from meshnode.models.translation import anthropic_to_chat, responses_to_chat
from meshnode.models.translation.stream import TranslatedStream, Translator
from meshnode.models.upstream_errors import error_of

_NO_SUCH_PATH = frozenset({404, 405, 501})


class _Converters(NamedTuple):
    """Converters between one API format and chat completions."""

    to_chat: Callable[[Mapping[str, Any]], dict[str, Any]]
    from_chat: Callable[[Mapping[str, Any]], dict[str, Any]]
    events: Callable[[], Translator]


_CONVERTERS: dict[Form, _Converters] = {
    "messages": _Converters(anthropic_to_chat.to_chat, anthropic_to_chat.from_chat, anthropic_to_chat.MessagesOfChat),
    "responses": _Converters(responses_to_chat.to_chat, responses_to_chat.from_chat, responses_to_chat.ResponsesOfChat),
}


def backend_of(provider: Provider) -> Backend:
    """Wrap a provider as a backend that accepts every API format."""
    supported = set(provider.forms)
    known: set[Form] = {"chat", "embeddings"}  # formats that never fall back, whatever the response

    async def send(call: Call) -> Answer:
        return await (provider.stream(call) if call.stream else provider.generate(call))

    async def answer_any(call: Call) -> Answer:
        form = call.form
        if form == "embeddings":
            if form not in supported:
                raise InvalidInput(f"the model {call.model!r} does not support embeddings; use an embedding model")
            return await provider.embed(call)
        if form not in supported:
            return await _by_chat(send, call)
        answer = await send(call)
        if form in known or answer.status not in _NO_SUCH_PATH:
            if answer.status < 400:
                known.add(form)
            return answer
        other = await _by_chat(send, call)
        if other.status < 400:
            supported.discard(form)
        return other

    return answer_any


async def _by_chat(send: Backend, call: Call) -> Answer:
    converters = _CONVERTERS[call.form]
    body = encode(converters.to_chat(object_of(call.body)))
    answer = await send(msgspec.structs.replace(call, form="chat", body=body, headers={}))
    if answer.body is None:
        answer.through(lambda chunks: TranslatedStream(chunks, converters.events()))
        return answer
    upstream = object_of(answer.body)
    if answer.status < 400:
        translated = converters.from_chat(upstream)
    elif call.form == "messages":
        translated = anthropic_to_chat.error_body(answer.status, str(error_of(answer.body).get("message") or "refused"))
    else:
        translated = upstream
    return Answer(answer.status, encode(translated), headers=answer.headers, usage=answer.usage)
