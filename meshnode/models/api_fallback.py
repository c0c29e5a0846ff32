"""A provider as a backend that takes every form: what it does not speak goes by way of OpenAI's chat.

Of a server that is compatible with OpenAI nobody knows beforehand which of the newer forms it has. So it is asked once:
if it says that there is no such path, and answers the same as a chat, it is asked so from then on.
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
    """From a form to a chat and back."""

    to_chat: Callable[[Mapping[str, Any]], dict[str, Any]]
    from_chat: Callable[[Mapping[str, Any]], dict[str, Any]]
    events: Callable[[], Translator]


_WAYS: dict[Form, _Way] = {
    "messages": _Way(anthropic_to_chat.to_chat, anthropic_to_chat.from_chat, anthropic_to_chat.MessagesOfChat),
    "responses": _Way(responses_to_chat.to_chat, responses_to_chat.from_chat, responses_to_chat.ResponsesOfChat),
}


def backend_of(provider: Provider) -> Backend:
    """A provider as whoever asks it sees it."""
    spoken = set(provider.forms)
    known: set[Form] = {"chat", "embeddings"}  # to be there if they are spoken: no answer says otherwise

    async def ask(call: Call) -> Answer:
        return await (provider.stream(call) if call.stream else provider.generate(call))

    async def answer_any(call: Call) -> Answer:
        form = call.form
        if form == "embeddings":
            if form not in spoken:
                raise InvalidInput(f"the model {call.model!r} makes no embeddings; ask one that does")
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
