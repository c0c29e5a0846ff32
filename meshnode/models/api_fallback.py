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
from meshnode.models.translation.stream import Translated, Translator
from meshnode.models.upstream_errors import error_of

_NO_SUCH_PATH = frozenset({404, 405, 501})


class _Way(NamedTuple):
    """Converters between one API format and chat completions."""

    to_chat: Callable[[Mapping[str, Any]], dict[str, Any]]
    from_chat: Callable[[Mapping[str, Any]], dict[str, Any]]
    events: Callable[[], Translator]


_WAYS: dict[Form, _Way] = {
    "messages": _Way(anthropic_to_chat.to_chat, anthropic_to_chat.from_chat, anthropic_to_chat.MessagesOfChat),
    "responses": _Way(responses_to_chat.to_chat, responses_to_chat.from_chat, responses_to_chat.ResponsesOfChat),
}


def backend_of(provider: Provider) -> Backend:
    """Wrap a provider as a backend that accepts every API format."""
    spoken = set(provider.forms)
    known: set[Form] = {"chat", "embeddings"}  # formats that never fall back, whatever the response

    async def ask(call: Call) -> Answer:
        return await (provider.stream(call) if call.stream else provider.generate(call))

    async def answer_any(call: Call) -> Answer:
        form = call.form
        if form == "embeddings":
            if form not in spoken:
                raise InvalidInput(f"the model {call.model!r} does not support embeddings; use an embedding model")
            return await provider.embed(call)
        if form not in spoken:
            return await _by_chat(ask, call)
        answer = await ask(call)
        if form in known or answer.status not in _NO_SUCH_PATH:
            if answer.status < 400:
                known.add(form)
            return answer
        other = await _by_chat(ask, call)
        if other.status < 400:
            spoken.discard(form)
        return other

    return answer_any


async def _by_chat(ask: Backend, call: Call) -> Answer:
    way = _WAYS[call.form]
    body = encode(way.to_chat(object_of(call.body)))
    answer = await ask(msgspec.structs.replace(call, form="chat", body=body, headers={}))
    if answer.body is None:
        answer.through(lambda chunks: Translated(chunks, way.events()))
        return answer
    said = object_of(answer.body)
    if answer.status < 400:
        told = way.from_chat(said)
    elif call.form == "messages":
        told = anthropic_to_chat.refusal(answer.status, str(error_of(answer.body).get("message") or "refused"))
    else:
        told = said
    return Answer(answer.status, encode(told), headers=answer.headers, usage=answer.usage)
