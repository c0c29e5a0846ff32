"""Serves Ollama's format: unchanged on an Ollama server, so that all its options apply, and translated on any other."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from contextvars import Context

import msgspec

from meshnode.core.config.models import ModelSettings
from meshnode.core.sse import data_event
from meshnode.errors import InvalidInput
from meshnode.models.endpoints.billable import mark_reached
from meshnode.models.endpoints.request_parameters import with_parameters
from meshnode.models.http_client import HttpConnectionPool
from meshnode.models.json_bodies import encode, object_of
from meshnode.models.providers import Provider
from meshnode.models.providers.http_responses import buffered_response
from meshnode.models.providers.openai import OpenAI
from meshnode.models.request_types import Answer, Backend, Call, Usage
from meshnode.models.responses.other_formats import CountedStream, payloads_of, usage_of
from meshnode.models.translation import ollama_to_chat
from meshnode.models.translation.stream import TranslationFilter


def with_ollama_format(backend: Backend, provider: Provider, settings: ModelSettings) -> Backend:
    """Wrap a backend that accepts all other formats."""
    ollama = _OllamaFormat(backend, provider if isinstance(provider, OpenAI) else None, settings)

    def request(call: Call) -> Awaitable[Answer]:
        return ollama.send(call) if call.form == "ollama" else backend(call)

    return request


class _OllamaFormat:
    def __init__(self, backend: Backend, provider: OpenAI | None, settings: ModelSettings) -> None:
        self._translated = with_parameters(backend, settings)
        self._provider = provider
        self._settings = settings
        self._root = "" if provider is None else provider.server.path.removesuffix("/v1")
        self._is_ollama: bool | None = None

    async def send(self, call: Call) -> Answer:
        request, provider = object_of(call.body), self._provider
        if (route := request.pop("route", None)) not in ollama_to_chat.ROUTES:
            raise InvalidInput(f"Ollama's API has no route {route!r}; use one of {', '.join(ollama_to_chat.ROUTES)}")
        if provider is not None and self._is_ollama is None:
            mark_reached(a_model=False)
            await asyncio.create_task(
                self._identify(provider.server), context=Context()
            )  # not part of the request's bill
        if provider is None or not self._is_ollama:
            return await self._translate(call, route, request)
        request |= {
            "model": self._settings.model or call.model,
            **({"stream": call.stream} if "embed" not in route else {}),
        }
        reply = await provider.post(f"{self._root}/api/{route}", encode(request), {})
        if reply.stream is not None:
            return Answer(reply.status, chunks=_LinesAsEvents(CountedStream(reply.stream, reply.headers)))
        response = buffered_response(reply)
        if response.status >= 400:
            return response
        return Answer(response.status, response.body, usage=usage_of(payloads_of(reply.body or b"", ""), {}))

    async def _identify(self, server: HttpConnectionPool) -> None:
        """Only Ollama has this route. llama.cpp has its /api/chat too, but for OpenAI's format."""
        reply = await server.get(f"{self._root}/api/version")
        if reply.status < 500:
            self._is_ollama = any("version" in one for one in payloads_of(reply.body or b"", ""))

    async def _translate(self, call: Call, route: str, request: dict[str, object]) -> Answer:
        form, body = ollama_to_chat.to_openai(route, {**request, "stream": call.stream})
        response = await self._translated(msgspec.structs.replace(call, form=form, body=encode(body)))
        if response.body is None:
            response.chunks.add(TranslationFilter(ollama_to_chat.ChatToOllamaStream(route, request)))
        elif response.status < 400:
            response.body = encode(ollama_to_chat.from_openai(route, object_of(response.body), request))
        return response


class _LinesAsEvents:
    """Frames each JSON line as an event, which the stream filters expect."""

    def __init__(self, source: CountedStream) -> None:
        self._source = source
        self._rest = b""

    @property
    def usage(self) -> Usage:
        return self._source.usage

    async def __anext__(self) -> bytes:
        *lines, self._rest = (self._rest + await self._source.__anext__()).split(b"\n")
        return b"".join(data_event(line) for line in lines if line.strip())

    async def aclose(self) -> None:
        await self._source.aclose()
