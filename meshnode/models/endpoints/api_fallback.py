"""Lets a provider accept every API format by translating unsupported ones to OpenAI chat completions.

An OpenAI-compatible server may or may not support the newer formats, so each is tried natively first, unless the
endpoint's profile rules that out. If the path does not exist and the translated request succeeds, later requests are
translated directly.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, NamedTuple

import msgspec

from meshnode.core.config.models import ModelSettings
from meshnode.errors import InvalidInput
from meshnode.models.endpoints.compatible_chat import CompatibleChat, may_reject_late_system
from meshnode.models.endpoints.profile import EndpointProfile
from meshnode.models.endpoints.request_parameters import without_parameters
from meshnode.models.json_bodies import encode, object_of
from meshnode.models.providers import Provider
from meshnode.models.request_types import Answer, Backend, Call, Form
from meshnode.models.responses.upstream_errors import NO_SUCH_PATH, error_of
from meshnode.models.routing.prompt_prefixes import without_billing_line
from meshnode.models.translation import anthropic_to_chat, responses_output, responses_to_chat
from meshnode.models.translation.reasoning import without_foreign_reasoning
from meshnode.models.translation.responses_tools import ResponsesTools
from meshnode.models.translation.standard_chat import without_late_system
from meshnode.models.translation.stream import TranslationFilter, Translator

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


def profile_of_provider(provider: Provider, settings: ModelSettings) -> EndpointProfile:
    """Return a provider's own profile, or for a plugin one that rests on the settings."""
    profile = getattr(provider, "profile", None)
    return profile if isinstance(profile, EndpointProfile) else EndpointProfile(settings, provider.forms)


def backend_of(provider: Provider, settings: ModelSettings | None = None) -> Backend:
    """Wrap a provider as a backend that accepts every API format."""
    return _ApiFallback(provider, settings or ModelSettings()).send


class _ApiFallback:
    """Chooses the API for each request to one provider, which may or may not accept extended chat."""

    def __init__(self, provider: Provider, settings: ModelSettings) -> None:
        self._provider = provider
        self._profile = profile_of_provider(provider, settings)
        self._dropped = settings.dropped_params
        self._extended_chat = getattr(provider, "extended_chat", False)
        self._compatible = CompatibleChat(self._post, self._profile)

    def send(self, call: Call) -> Awaitable[Answer]:
        if call.form == "chat":
            return self._post(call) if self._extended_chat else self._compatible.send(call)
        if call.form != "embeddings":
            return self._send_newer_format(call)
        if call.form not in self._provider.forms:
            raise InvalidInput(f"the model {call.model!r} does not support embeddings; use an embedding model")
        return self._provider.embed(call)

    def _post(self, call: Call) -> Awaitable[Answer]:
        if self._dropped:
            call = without_parameters(call, self._dropped)
        return self._provider.stream(call) if call.stream else self._provider.generate(call)

    async def _send_newer_format(self, call: Call) -> Answer:
        form, profile = call.form, self._profile
        if not self._extended_chat:
            await profile.load(call.model)
        is_native = profile.is_native(form)
        if form == "messages" and not (is_native and "claude" in profile.upstream_name(call.model)):
            call = without_billing_line(call)
        if not is_native:
            return await self._via_chat(call)
        body = without_foreign_reasoning(form, call.body, signed_only=self._extended_chat)
        answer = await self._post(call if body is call.body else msgspec.structs.replace(call, body=body))
        if answer.status < 400:
            profile.confirmed.add(form)
            return answer
        lacks_route = answer.status in NO_SUCH_PATH and form not in profile.confirmed
        if not lacks_route and not (may_reject_late_system(answer) and self._has_late_system(call)):
            return answer
        other = await self._via_chat(call)
        if other.status < 400 and lacks_route and (form == "messages" or "chat" in profile.apis):
            profile.apis.discard(form)
        return other

    def _has_late_system(self, call: Call) -> bool:
        if self._extended_chat:
            return False
        try:
            chat = _CONVERTERS[call.form].to_chat(object_of(call.body))
        except InvalidInput:
            return False
        return without_late_system(chat) != chat

    async def _via_chat(self, call: Call) -> Answer:
        converters, request = _CONVERTERS[call.form], object_of(call.body)
        chat = converters.to_chat(request)
        headers = {name: value for name, value in call.headers.items() if not name.startswith(_FORMAT_HEADERS)}
        chat_call = msgspec.structs.replace(call, form="chat", body=encode(chat), headers=headers)
        answer = await (self._post(chat_call) if self._extended_chat else self._compatible.send(chat_call, chat))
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
