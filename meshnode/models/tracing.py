"""Traces model requests using OpenTelemetry's generative AI conventions (`gen_ai.client.inference`).

A program's requests join the trace of its run and evaluation. Prompts and responses are never recorded, because anyone
with read access to the mesh can see spans. Nor are response ids, which give access to stored conversations.
"""

from __future__ import annotations

from time import perf_counter
from typing import Any

import msgspec

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.tracing import HEADER, OpenSpan, SpanRecorder, await_begun, error_code
from meshnode.errors import RemoteError
from meshnode.models.request_types import ANTHROPIC_FORMS, INPUT_ONLY, Answer, Backend, Call, Form, Usage

_OPERATIONS: dict[Form, str] = {  # all others are chats
    "embeddings": "embeddings",
    "completions": "text_completion",
    "rerank": "rerank",
    "count_tokens": "count_tokens",
    "stored_response": "stored_response",
}


class _RequestParameters(msgspec.Struct):
    """The sampling parameters of a request, in all API formats."""

    max_tokens: int | None = None
    max_completion_tokens: int | None = None
    max_output_tokens: int | None = None
    temperature: float | None = None
    top_p: float | None = None
    seed: int | None = None


class _Choice(msgspec.Struct):
    finish_reason: str | None = None


class _ResponseMetadata(msgspec.Struct):
    """The metadata of a buffered response."""

    model: str | None = None
    choices: list[_Choice] = []
    stop_reason: str | None = None


_decode_request = msgspec.json.Decoder(_RequestParameters).decode
_decode_response = msgspec.json.Decoder(_ResponseMetadata).decode


def begin_span(spans: SpanRecorder, call: Call) -> OpenSpan | None:
    """Start a span for a request, or return None if the per-second span limit is reached."""
    origin = call.origin
    if not origin.trace and spans.should_skip():
        return None
    operation = _OPERATIONS.get(call.form, "chat")
    context = {HEADER: origin.trace} if origin.trace else None
    span = spans.begin(f"{operation} {call.model}", context, {})
    if span is None:
        return None
    attributes: dict[str, Any] = {
        "gen_ai.operation.name": operation,
        # Derived from the API format, since the client does not know the actual provider.
        "gen_ai.provider.name": "anthropic" if call.form in ANTHROPIC_FORMS else "openai",
        "gen_ai.request.model": call.model,
        "gen_ai.request.stream": "true" if call.stream else None,
        "meshnode.program": origin.program,
        "meshnode.run": origin.run,
        "meshnode.caller": origin.node,
    }
    try:
        request = _decode_request(call.options)
    except UNDECODABLE:
        request = _RequestParameters()  # let the server report the invalid body
    max_tokens = request.max_completion_tokens or request.max_output_tokens or request.max_tokens
    attributes |= {
        "gen_ai.request.max_tokens": max_tokens,
        "gen_ai.request.temperature": request.temperature,
        "gen_ai.request.top_p": request.top_p,
        "gen_ai.request.seed": request.seed,
    }
    _set_attributes(span, attributes)
    return span


async def answer_within(span: OpenSpan, backend: Backend, call: Call) -> Answer:
    """Send a request within a span that ends with the last response chunk."""

    def on_done(error: BaseException | None, usage: Usage | None) -> None:
        if usage is not None:
            _set_attributes(
                span,
                {
                    "gen_ai.usage.input_tokens": usage.prompt,
                    "gen_ai.usage.output_tokens": usage.completion,
                    "gen_ai.usage.cache_read.input_tokens": usage.cached or None,
                },
            )
        if error is not None:
            span.attributes["error.type"] = error_code(error)
        elif status := span.attributes.get("error.type"):
            error = RemoteError(f"status {status}", code=status)
        span.end(error)

    async def send() -> Answer:
        try:
            return await backend(call)
        except BaseException as error:
            span.attributes["error.type"] = error_code(error)
            raise

    answer = await await_begun(span, send())
    span.attributes["meshnode.endpoint"] = answer.endpoint
    if answer.status >= 400:
        span.attributes["error.type"] = str(answer.status)
    elif answer.body is None:
        span.attributes["gen_ai.response.time_to_first_chunk"] = f"{perf_counter() - span.began:.6f}"
    elif call.form not in INPUT_ONLY:
        _set_attributes(span, _response_attributes(answer.body))
    answer.when_read(on_done)
    return answer


def _response_attributes(body: bytes) -> dict[str, Any]:
    try:
        response = _decode_response(body)
    except UNDECODABLE:
        return {}
    reasons = [response.stop_reason, *(choice.finish_reason for choice in response.choices)]
    return {
        "gen_ai.response.model": response.model,
        "gen_ai.response.finish_reasons": ",".join(filter(None, reasons)),
    }


def _set_attributes(span: OpenSpan, attributes: dict[str, Any]) -> None:
    """Set the non-empty values as string attributes of the span."""
    span.attributes.update((name, str(value)) for name, value in attributes.items() if value not in (None, ""))
