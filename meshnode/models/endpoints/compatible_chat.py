"""Sends chat requests to an OpenAI-compatible server in the dialect that it accepts.

A rejected request costs nothing, so the server's own error reveals each rule. The request is adapted and sent again,
and once that succeeds the endpoint's profile applies the rule from the start.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

import msgspec

from meshnode.core.sse import DONE_EVENT
from meshnode.errors import InvalidInput
from meshnode.models.endpoints.profile import EndpointProfile
from meshnode.models.json_bodies import encode, object_of
from meshnode.models.providers.http_responses import includes_usage
from meshnode.models.request_types import Answer, Backend, Call, Form
from meshnode.models.responses.token_usage import UsageCounter
from meshnode.models.responses.upstream_errors import NO_SUCH_PATH, error_of
from meshnode.models.translation import chat_to_responses, standard_chat
from meshnode.models.translation.stream import TranslationFilter

_REJECTED = frozenset({400, 422})
_NAMES_RESPONSES = re.compile(r"v1/responses|responses api", re.I)
_ONLY_RESPONSES = re.compile(r"(this|the) model\b.{0,80}\bonly\b", re.I)  # rather than one of its features
_MISSING_MODEL = re.compile(r"(?<!not a chat )model(?! and thus)", re.I)
_ROLE_ORDER = re.compile(rb"system|developer|\broles?\b|template", re.I)
_FOREIGN_REASONING = re.compile(rb"encrypted|\brs_|'reasoning'", re.I)
_MAX_OUTPUT = re.compile(rb"supports at most (\d{1,9}) completion tokens")
#: vLLM's errors for an output limit that leaves no room for the prompt, in the wordings of its releases.
_NO_ROOM = re.compile(
    rb"is too large: \d+\. This model's max|than max_model_len|requested \d+ output|in the completion"
)


def may_reject_late_system(answer: Answer) -> bool:
    """Return whether an error could be a chat template's rejection of a system message. Some servers send a 500."""
    return answer.status in (400, 422, 500) and _ROLE_ORDER.search(answer.body or b"") is not None


class CompatibleChat:
    """Serves chat requests from a backend's chat completions, or from its Responses API."""

    def __init__(self, backend: Backend, profile: EndpointProfile) -> None:
        self._backend = backend
        self._profile = profile

    async def send(self, call: Call, translated: dict[str, Any] | None = None) -> Answer:
        """Send a chat request. translated: the request in extended chat, if the client used another format."""
        profile = self._profile
        if "chat" not in profile.apis:
            return await self._via_responses(call, translated or object_of(call.body))
        if profile.tools_need_responses and "tools" in call.fields:
            try:
                return await self._via_responses(call, translated or object_of(call.body))
            except InvalidInput:
                pass  # chat completions may accept it, for example without reasoning
        if translated is not None:
            answer = await self._adapted(call, standard_chat.to_standard_chat(translated), is_translated=True)
        elif profile.rejects_late_system:
            answer = await self._adapted(call, object_of(call.body))
        else:
            is_renamed = "max_tokens" in call.fields and profile.needs_completion_tokens(call.model)
            renamed = standard_chat.with_completion_tokens(call.fields) if is_renamed else None
            answer = await (self._backend(call) if renamed is None else self._post(call, "chat", renamed))
            if answer.status in (400, 422, 500):
                answer = await self._adapted(call, object_of(call.body), answer)
        if answer.status < 400:
            profile.confirmed.add("chat")
        elif self._may_need_responses(answer):
            return await self._switch_to_responses(call, translated or object_of(call.body), answer)
        return answer

    async def _adapted(
        self, call: Call, chat: dict[str, Any], answer: Answer | None = None, *, is_translated: bool = False
    ) -> Answer:
        """Send a request, or continue after its rejection. Each retry removes its cause, so the loop ends."""
        profile, has_renamed, has_moved_system = self._profile, False, False
        if profile.needs_completion_tokens(call.model):
            chat = standard_chat.with_completion_tokens(chat)
        if profile.rejects_late_system:
            chat = standard_chat.without_late_system(chat)
        answer = answer or await self._post(call, "chat", chat)
        while answer.status >= 400 and not _NAMES_RESPONSES.search(_message(answer)):
            error = answer.body or b"" if answer.status in _REJECTED else b""
            if "max_tokens" in chat and b"max_completion_tokens" in error and not _is_about_size(error):
                chat, has_renamed = standard_chat.with_completion_tokens(chat), True
            elif is_translated and (reduced := _within_limit(chat, error) or standard_chat.without_named(chat, error)):
                chat = reduced
            elif may_reject_late_system(answer) and (moved := standard_chat.without_late_system(chat)) != chat:
                chat, has_moved_system = moved, True
            else:
                break
            answer = await self._post(call, "chat", chat)
        if answer.status < 400:
            profile.rejects_max_tokens |= has_renamed
            profile.rejects_late_system |= has_moved_system
        return answer

    def _may_need_responses(self, answer: Answer) -> bool:
        profile, message = self._profile, _message(answer)
        if "responses" not in profile.apis or answer.status not in _REJECTED | NO_SUCH_PATH:
            return False
        lacks_route = answer.status in NO_SUCH_PATH and "chat" not in profile.confirmed
        return bool(_NAMES_RESPONSES.search(message)) or (lacks_route and not _MISSING_MODEL.search(message))

    async def _switch_to_responses(self, call: Call, chat: dict[str, Any], rejection: Answer) -> Answer:
        try:
            answer = await self._via_responses(call, chat)
        except InvalidInput:
            if _NAMES_RESPONSES.search(_message(rejection)):
                raise
            return rejection
        if answer.status < 400:
            if rejection.status in NO_SUCH_PATH or _ONLY_RESPONSES.match(_message(rejection)):
                self._profile.apis.discard("chat")
            else:
                self._profile.tools_need_responses |= bool(chat.get("tools"))
        return rejection if answer.status in NO_SUCH_PATH else answer

    async def _via_responses(self, call: Call, chat: dict[str, Any]) -> Answer:
        request = chat_to_responses.to_responses(chat)
        answer = await self._post(call, "responses", request)
        is_unreadable = answer.status in (400, 404) and _FOREIGN_REASONING.search(answer.body or b"")
        if is_unreadable and (plain := chat_to_responses.without_reasoning(request)) != request:
            answer = await self._post(call, "responses", plain)
        if answer.body is None:
            answer.chunks.add(TranslationFilter(chat_to_responses.ResponsesToChatStream(chat), last=DONE_EVENT))
            answer.chunks.add(UsageCounter(show=includes_usage(call)))
        elif answer.status < 400:
            answer.body = encode(chat_to_responses.to_chat(object_of(answer.body), chat))
        return answer

    async def _post(self, call: Call, form: Form, request: Mapping[str, Any]) -> Answer:
        return await self._backend(msgspec.structs.replace(call, form=form, body=encode(request)))


def _message(answer: Answer) -> str:
    return str(error_of(answer.body or b"").get("message") or "")[:1000]


def _is_about_size(error: bytes) -> bool:
    """Return whether an error objects to the limit's value. vLLM then mentions both of its names."""
    return b"too large" in error or b"context length" in error or b"max_model_len" in error


def _within_limit(chat: dict[str, Any], error: bytes) -> dict[str, Any] | None:
    """Lower the output limit to the one that an error states. Coding agents send one that suits their own vendor."""
    name = "max_tokens" if "max_tokens" in chat else "max_completion_tokens"
    if name in chat and _NO_ROOM.search(error):  # without a limit, vLLM uses what is left of the context
        return {field: value for field, value in chat.items() if field != name}
    found = _MAX_OUTPUT.search(error)
    is_too_high = found and isinstance(chat.get(name), int) and chat[name] > int(found[1])
    return {**chat, name: int(found[1])} if found and is_too_high else None
