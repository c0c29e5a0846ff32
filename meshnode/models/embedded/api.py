"""OpenAI-compatible HTTP API for the embedded model, with configurable latency, limits and failures.

    POST /v1/chat/completions   including `stream: true` (server-sent events)
    POST /v1/responses          the Responses API, which DSPy uses since 3.5
    POST /v1/embeddings         hashed bags of words
    GET  /v1/models             the single model
    GET  /healthz               200 once the server is up
    GET  /statistics            request and token counters

Request stages: API key (401), rate and concurrency limits (429 with Retry-After and retry-after-ms), body validation
(400, 413), latency, injected failure (500), response. Errors use OpenAI's format. Latency precedes the first byte, so a
failed stream also gets a status code. Any `model` name is accepted and echoed, as on other local servers.

Token counts are estimates (`nearest_neighbour.count_tokens`). Not supported: tools, logprobs, access log, TLS.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import math
import random
import re
import time
from collections.abc import AsyncIterator, Iterator
from typing import Any

import msgspec
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route

from meshnode.core.sse import DONE_EVENT, data_event
from meshnode.errors import InvalidInput
from meshnode.models.embedded import nearest_neighbour
from meshnode.models.embedded.prompt_parsing import Message
from meshnode.models.embedded.rate_limits import Settings, Statistics, TokenBucket
from meshnode.models.translation import responses_output, responses_to_chat
from meshnode.models.translation.standard_chat import to_standard_chat

MAX_BODY = 4 * 1024 * 1024
MAX_CHOICES = 16

_WORDS = re.compile(r"\s*\S+|\s+")  # the matches concatenate to the original text


class TextPart(msgspec.Struct, tag_field="type", tag="text"):
    """One part of a message's content; parts of other types (images, sound) are refused."""

    text: str


class ChatMessage(msgspec.Struct):
    """The fields of an OpenAI chat message that the model uses."""

    role: str
    content: str | list[TextPart] | None = None

    def plain(self) -> Message:
        """Return the message with its content parts joined into one string."""
        if isinstance(self.content, list):
            return Message(self.role, "\n".join(part.text for part in self.content))
        return Message(self.role, self.content or "")


class StreamOptions(msgspec.Struct):
    """The `stream_options` of a chat request. include_usage: send the usage in a final chunk."""

    include_usage: bool = False


class ChatRequest(msgspec.Struct):
    """Body of POST /v1/chat/completions. Other keys (temperature, …) are ignored."""

    messages: list[ChatMessage]
    model: str = ""
    n: int | None = None
    stream: bool | None = None
    stream_options: StreamOptions | None = None


class EmbeddingsRequest(msgspec.Struct):
    """Body of POST /v1/embeddings."""

    input: str | list[str]
    model: str = ""
    dimensions: int | None = None


class _RequestError(Exception):
    """Aborts a request with an OpenAI-format error response."""

    def __init__(self, status: int, kind: str, code: str | None, message: str, retry_after_s: float = 0.0) -> None:
        super().__init__(message)
        self.status, self.kind, self.code, self.retry_after_s = status, kind, code, retry_after_s


class _Service:
    """The routes, and the state they share. Everything runs on one loop, so counters need no lock."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.statistics = Statistics()
        self._random = random.Random(settings.seed)
        self._bucket = TokenBucket(settings.rate, settings.burst) if settings.rate else None
        self._created_at = int(time.time())

    async def chat(self, request: Request) -> Response:
        async with self._admit(request, ChatRequest) as body:
            content = self._complete(body)
            if isinstance(content, dict):
                return _json(content)
            return StreamingResponse(_events(content), media_type="text/event-stream")

    async def respond(self, request: Request) -> Response:
        async with self._admit(request, dict[str, Any]) as payload:
            try:
                body = msgspec.convert(to_standard_chat(responses_to_chat.to_chat(payload)), ChatRequest)
            except (InvalidInput, msgspec.ValidationError) as error:
                raise _RequestError(400, "invalid_request_error", None, str(error)) from None
            content = self._complete(body)
            if isinstance(content, dict):
                return _json(responses_output.from_chat(content, payload))
            return StreamingResponse(_named_events(content, payload), media_type="text/event-stream")

    def _complete(self, body: ChatRequest) -> dict[str, Any] | Iterator[dict[str, Any]]:
        """Return a chat completion, or its chunks for a streaming request."""
        choices = body.n or 1
        if not 1 <= choices <= MAX_CHOICES:
            raise _RequestError(
                400, "invalid_request_error", None, f"n must be from 1 to {MAX_CHOICES} (got {choices})"
            )
        messages = [message.plain() for message in body.messages]
        text = nearest_neighbour.answer(messages)
        usage = self._record_usage(
            sum(nearest_neighbour.count_tokens(m.text) for m in messages),
            choices * nearest_neighbour.count_tokens(text),
        )
        head = {
            "id": f"chatcmpl-{self.statistics.asked}",
            "created": int(time.time()),
            "model": body.model or self.settings.model,
        }
        if body.stream:
            with_usage = body.stream_options is not None and body.stream_options.include_usage
            return _chunks(head, text, choices, usage if with_usage else None)
        content = {"role": "assistant", "content": text}
        return {
            **head,
            "object": "chat.completion",
            "choices": [{"index": i, "message": content, "finish_reason": "stop"} for i in range(choices)],
            "usage": usage,
        }

    async def embeddings(self, request: Request) -> Response:
        async with self._admit(request, EmbeddingsRequest) as body:
            size = nearest_neighbour.EMBEDDING_SIZE if body.dimensions is None else body.dimensions
            if not 1 <= size <= 4096:
                raise _RequestError(
                    400, "invalid_request_error", None, f"dimensions must be from 1 to 4096 (got {size})"
                )
            texts = [body.input] if isinstance(body.input, str) else body.input
            vectors = [nearest_neighbour.embed(text, size=size) for text in texts]
            usage = self._record_usage(sum(nearest_neighbour.count_tokens(text) for text in texts), 0)
            return _json(
                {
                    "object": "list",
                    "model": body.model or self.settings.model,
                    "data": [{"object": "embedding", "index": i, "embedding": v} for i, v in enumerate(vectors)],
                    "usage": {"prompt_tokens": usage["prompt_tokens"], "total_tokens": usage["total_tokens"]},
                }
            )

    async def models(self, request: Request) -> Response:
        self._check_key(request)
        model = {"id": self.settings.model, "object": "model", "created": self._created_at, "owned_by": "meshnode"}
        return _json({"object": "list", "data": [model]})

    async def health(self, _: Request) -> Response:
        return _json({"status": "ok"})

    async def get_statistics(self, _: Request) -> Response:
        return _json(self.statistics)

    @contextlib.asynccontextmanager
    async def _admit[B](self, request: Request, kind: type[B]) -> AsyncIterator[B]:
        """Apply authentication, limits and fault injection to a request, and count its outcome."""
        statistics = self.statistics
        statistics.asked += 1
        try:
            self._check_key(request)
            self._check_limits()
        except _RequestError as refusal:
            if refusal.status == 401:
                statistics.unauthorized += 1
            else:
                statistics.refused += 1
            raise
        # Drawn here, in the order of arrival, so that a seed gives the same failures whatever the latency.
        latency_s = self.settings.latency_s + self._random.uniform(-1.0, 1.0) * self.settings.jitter_s
        fails = self._random.random() < self.settings.failure_rate
        statistics.in_flight += 1
        statistics.in_flight_max = max(statistics.in_flight_max, statistics.in_flight)
        try:
            body = await _body(request, kind)
            await asyncio.sleep(latency_s)
            if fails:
                raise _RequestError(
                    500, "server_error", None, "simulated failure (the server has a failure rate set); try again"
                )
            yield body
            statistics.answered += 1
        except _RequestError as refusal:
            if refusal.status == 500:
                statistics.failed += 1
            else:
                statistics.invalid += 1
            raise
        finally:
            statistics.in_flight -= 1

    def _check_key(self, request: Request) -> None:
        if self.settings.key is None:
            return
        given = request.headers.get("authorization", "").removeprefix("Bearer ").strip()
        if not hmac.compare_digest(given.encode(), self.settings.key.encode()):
            content = "the API key is wrong" if given else "there is no API key; send `Authorization: Bearer KEY`"
            raise _RequestError(401, "invalid_request_error", "invalid_api_key", content)

    def _check_limits(self) -> None:
        limit = self.settings.max_concurrent
        if limit is not None and self.statistics.in_flight >= limit:
            content = f"concurrency limit of {limit} requests reached; try again"
            raise _RequestError(
                429, "rate_limit_error", "concurrency_limit_exceeded", content, max(self.settings.latency_s, 0.01)
            )
        wait_s = self._bucket.take(time.monotonic()) if self._bucket else 0.0
        if wait_s:
            content = f"more than {self.settings.rate:g} requests per second; try again in {wait_s:.3f} s"
            raise _RequestError(429, "rate_limit_error", "rate_limit_exceeded", content, wait_s)

    def _record_usage(self, prompt: int, completion: int) -> dict[str, int]:
        self.statistics.prompt_tokens += prompt
        self.statistics.completion_tokens += completion
        return {"prompt_tokens": prompt, "completion_tokens": completion, "total_tokens": prompt + completion}


def application(settings: Settings | None = None) -> Starlette:
    """Build the ASGI application. Its counters are in `application.state.statistics`."""
    service = _Service(settings or Settings())
    app = Starlette(
        routes=[
            Route("/v1/chat/completions", service.chat, methods=["POST"]),
            Route("/v1/responses", service.respond, methods=["POST"]),
            Route("/v1/embeddings", service.embeddings, methods=["POST"]),
            Route("/v1/models", service.models),
            Route("/healthz", service.health),
            Route("/statistics", service.get_statistics),
        ],
        exception_handlers={_RequestError: _refused, HTTPException: _not_found},
    )
    app.state.statistics = service.statistics
    return app


async def _body[B](request: Request, kind: type[B]) -> B:
    received = bytearray()
    try:
        async for chunk in request.stream():
            received += chunk
            if len(received) > MAX_BODY:
                raise _RequestError(413, "invalid_request_error", None, f"the body is larger than {MAX_BODY} bytes")
        return msgspec.json.decode(received, type=kind)
    except ClientDisconnect:
        raise _RequestError(
            400, "invalid_request_error", None, "the connection closed before the body was complete"
        ) from None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise _RequestError(400, "invalid_request_error", None, f"the body is not a valid request: {error}") from None


def _json(value: Any, status: int = 200, headers: dict[str, str] | None = None) -> Response:
    return Response(msgspec.json.encode(value), status, headers, media_type="application/json")


def _chunks(head: dict[str, Any], text: str, choices: int, usage: dict[str, int] | None) -> Iterator[dict[str, Any]]:
    head = {**head, "object": "chat.completion.chunk"}

    def chunk(index: int, delta: dict[str, str], finish: str | None = None) -> dict[str, Any]:
        return {**head, "choices": [{"index": index, "delta": delta, "finish_reason": finish}]}

    for index in range(choices):
        yield chunk(index, {"role": "assistant", "content": ""})
        for word in _WORDS.findall(text):
            yield chunk(index, {"content": word})
        yield chunk(index, {}, "stop")
    if usage is not None:
        yield {**head, "choices": [], "usage": usage}


def _events(chunks: Iterator[dict[str, Any]]) -> Iterator[bytes]:
    for chunk in chunks:
        yield data_event(msgspec.json.encode(chunk))
    yield DONE_EVENT


def _named_events(chunks: Iterator[dict[str, Any]], request: dict[str, Any]) -> Iterator[bytes]:
    translator = responses_output.ChatToResponsesStream(request)
    for event in (*(payload for chunk in chunks for payload in translator.take(chunk)), *translator.end()):
        yield f"event: {event['type']}\ndata: ".encode() + msgspec.json.encode(event) + b"\n\n"


def _error(status: int, kind: str, code: str | None, message: str, headers: dict[str, str] | None = None) -> Response:
    error = {"message": message, "type": kind, "param": None, "code": code}
    return _json({"error": error}, status, headers)


async def _refused(_: Request, error: Exception) -> Response:
    assert isinstance(error, _RequestError)
    headers = {}
    if error.status == 429:
        # Retry-After is in integer seconds (RFC 9110, 10.2.3); OpenAI's clients prefer retry-after-ms.
        headers = {
            "Retry-After": str(math.ceil(error.retry_after_s)),
            "retry-after-ms": str(math.ceil(error.retry_after_s * 1000)),
        }
    return _error(error.status, error.kind, error.code, str(error), headers)


async def _not_found(request: Request, error: Exception) -> Response:
    assert isinstance(error, HTTPException)
    offered = "/v1/chat/completions, /v1/responses, /v1/embeddings, /v1/models"
    content = f"{request.method} {request.url.path} is not supported; use one of {offered}"
    return _error(error.status_code, "invalid_request_error", None, content)
