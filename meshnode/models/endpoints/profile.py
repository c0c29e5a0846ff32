"""An endpoint's profile: its APIs, its token limits and its parameter rules.

Each fact comes from the first source that has it: the model's settings, the server (its model list, or an error that
states the rule), and finally the `genai-prices` list or the model's family.
"""

from __future__ import annotations

import asyncio
import math
import re
from collections.abc import Collection, Mapping
from contextlib import suppress
from contextvars import Context
from time import monotonic
from typing import Any

from meshnode.core.config.models import ModelSettings
from meshnode.errors import InvalidInput, MeshError
from meshnode.models.endpoints.billable import mark_reached
from meshnode.models.endpoints.ollama_server import OllamaServer
from meshnode.models.http_client import HttpConnectionPool
from meshnode.models.json_bodies import object_of
from meshnode.models.limits.price_list import find_listed
from meshnode.models.request_types import Form

LOOKUP_TIMEOUT_S = 3.0
LOOKUP_INTERVAL_S = 300.0  # a server may restart with another model or context size
SLOW_LOOKUP_INTERVAL_S = 30.0  # after a timeout, since waiting again soon would slow every request
TEXT_APIS: frozenset[Form] = frozenset({"chat", "responses", "messages"})

#: The `owned_by` values of llama.cpp, its proxy llama-swap, and Ollama. Their /v1/messages and /v1/responses silently
#: ignore schemas, tool types or `tool_choice`, and store nothing, so translation loses less.
_PARTIAL_SERVERS = ("llamacpp", "llama-swap", "library")
#: Fields of a model list: vLLM's and SGLang's, llama.cpp's, OpenRouter's, Groq's, Mistral's, Anthropic's and Gemini's.
_CONTEXT_FIELDS = (
    "max_model_len", "n_ctx", "context_length", "context_window", "max_context_length", "max_input_tokens",
    "inputTokenLimit",
)  # fmt: skip
_OUTPUT_FIELDS = ("max_completion_tokens", "max_output_tokens", "max_tokens", "outputTokenLimit")
_OPENAI_REASONING = re.compile(r"(ft:)?(o\d|gpt-[5-9])")


class EndpointProfile:
    """The known properties of one model on one server. The request path updates the rules that errors reveal.

    forms: the provider's API formats. server, list_path, list_headers: how to request its model list, if it has one.
    """

    def __init__(
        self,
        settings: ModelSettings,
        forms: Collection[Form],
        server: HttpConnectionPool | None = None,
        list_path: str = "models",
        list_headers: Mapping[str, str] | None = None,
    ) -> None:
        self._settings = settings
        self._server = server
        self._list_path = list_path
        self._list_headers = list_headers
        self._lookup: asyncio.Task[None] | None = None
        self._next_lookup_at = -math.inf
        self._context_tokens: int | None = None
        self._max_output_tokens: int | None = None
        #: The formats that are sent untranslated. Only those in `confirmed` are certain to exist.
        self.apis: set[Form] = set(forms) - (TEXT_APIS - set(settings.apis or TEXT_APIS))
        self.confirmed: set[Form] = set(settings.apis or ())
        self.is_partial = False  # see _PARTIAL_SERVERS
        self.ollama: OllamaServer | None = None
        self.slots: int | None = None  # as llama.cpp reports them
        self.tools_need_responses = False
        self.rejects_late_system = False
        self.rejects_max_tokens = False

    def is_native(self, form: Form) -> bool:
        """Return whether to try a Messages or Responses request without translation."""
        return form in self.apis and not (self.is_partial and self._settings.apis is None)

    def needs_completion_tokens(self, model: str) -> bool:
        """Return whether a chat request's output limit must be named `max_completion_tokens`. model: the mesh name."""
        return self.rejects_max_tokens or _OPENAI_REASONING.match(self.upstream_name(model)) is not None

    def upstream_name(self, model: str) -> str:
        """Return the model's name on the server."""
        return self._settings.model or model

    def context_tokens(self, model: str) -> int | None:
        """Return the context length, if it is known. A local server's depends on how it was started."""
        if (
            known := self._settings.context_tokens
            or (self.ollama and self.ollama.context_tokens)
            or self._context_tokens
        ):
            return known
        listed = find_listed(self.upstream_name(model), self._settings.base)
        return None if listed is None else listed.info.context_window

    @property
    def max_output_tokens(self) -> int | None:
        """The longest output, if the settings or the server have stated it."""
        return self._settings.max_output_tokens or self._max_output_tokens

    def learn_max_output(self, tokens: int) -> None:
        """Record the output limit that an error has stated."""
        self._max_output_tokens = tokens

    @property
    def is_current(self) -> bool:
        """Whether `load` has nothing to do."""
        return self._server is None or (
            monotonic() < self._next_lookup_at and bool(self._lookup and self._lookup.done())
        )

    def expire(self) -> None:
        """Make the next `load` read the server again, which may have restarted."""
        self._next_lookup_at = -math.inf

    async def load(self, model: str) -> None:
        """Read the server's model list if that is due. Never raises."""
        if self._server is not None and monotonic() >= self._next_lookup_at:
            self._next_lookup_at = monotonic() + LOOKUP_INTERVAL_S
            lookup = self._look_up(self._server, self.upstream_name(model))
            self._lookup = asyncio.create_task(lookup, context=Context())  # not part of the request's bill or timer
        if self._lookup is not None and not self._lookup.done():
            mark_reached(a_model=False)
            await asyncio.shield(self._lookup)

    async def _look_up(self, server: HttpConnectionPool, model: str) -> None:
        try:
            async with asyncio.timeout(LOOKUP_TIMEOUT_S):
                reply = await server.get(self._list_path, self._list_headers)
                if reply.status == 503:  # llama.cpp's status while it loads the model
                    self.expire()
                elif reply.status == 200:
                    with suppress(InvalidInput):
                        await self._read(server, object_of(reply.body or b""), model, reply.headers.get("server", ""))
        except TimeoutError:
            self._next_lookup_at = monotonic() + SLOW_LOOKUP_INTERVAL_S
        except MeshError:
            self.expire()

    async def _read(self, server: HttpConnectionPool, listing: dict[str, Any], model: str, software: str) -> None:
        listed = listing.get("data") or listing.get("models")
        entries = [one for one in listed if isinstance(one, dict)] if isinstance(listed, list) else []
        self.is_partial = software == "llama.cpp" or any(one.get("owned_by") in _PARTIAL_SERVERS for one in entries)
        names = (model, f"models/{model}")
        named = [one for one in entries if one.get("id", one.get("name")) in names]
        # llama.cpp serves its only model under any name.
        for entry in named or (entries if len(entries) == 1 and self.is_partial else ()):
            parts = [one for one in (entry, entry.get("meta"), entry.get("top_provider")) if isinstance(one, dict)]
            self._context_tokens = _count(parts, _CONTEXT_FIELDS)
            self._max_output_tokens = _count(parts, _OUTPUT_FIELDS) or self._max_output_tokens
        self.ollama = await OllamaServer.identify(server, [str(one.get("id")) for one in entries])
        if self.ollama is not None:
            self.is_partial = True
            await self.ollama.read_context(model)
        elif software == "llama.cpp" or any(one.get("owned_by") == "llamacpp" for one in entries):
            properties = await server.get(f"{server.path.removesuffix('/v1')}/props")
            self.slots = _count([object_of(properties.body or b"")], ("total_slots",))


def _count(parts: list[dict[str, Any]], names: tuple[str, ...]) -> int | None:
    values = (part.get(name) for name in names for part in parts)
    return next((value for value in values if type(value) is int and 0 < value < 1 << 31), None)
