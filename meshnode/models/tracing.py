"""Traces model requests using OpenTelemetry's generative AI conventions (`gen_ai.client.inference`).

A program's requests join the trace of its run and evaluation. Prompts and responses are never recorded, because anyone
with read access to the mesh can see spans.
"""

from __future__ import annotations

from time import perf_counter
from typing import Any

import msgspec

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.tracing import HEADER, Open, Spans, await_begun
from meshnode.models.request_types import Answer, Backend, Call, Form, Usage

_OPERATIONS: dict[Form, str] = {"embeddings": "embeddings"}  # all others are chats


class _Asked(msgspec.Struct):
    """The sampling parameters of a request, in all API formats."""

    max_tokens: int | None = None
    max_completion_tokens: int | None = None
    max_output_tokens: int | None = None
    temperature: float | None = None
    top_p: float | None = None
    seed: int | None = None


class _Choice(msgspec.Struct):
    finish_reason: str | None = None


class _Said(msgspec.Struct):
    """The metadata of a buffered response."""

    id: str | None = None
    model: str | None = None
    choices: list[_Choice] = []
    stop_reason: str | None = None


_asked = msgspec.json.Decoder(_Asked).decode
_said = msgspec.json.Decoder(_Said).decode


def begin_span(spans: Spans, call: Call) -> Open | None:
    """Start a span for a request, or return None if the per-second span limit is reached."""
    origin = call.origin
    if not origin.trace and spans.lets_by():
        return None
    operation = _OPERATIONS.get(call.form, "chat")
    context = {HEADER: origin.trace} if origin.trace else None
    span = spans.begin(f"{operation} {call.model}", context, {})
    if span is None:
        return None
    told: dict[str, Any] = {
        "gen_ai.operation.name": operation,
        # Derived from the API format, since the client does not know the actual provider.
        "gen_ai.provider.name": "anthropic" if call.form == "messages" else "openai",
        "gen_ai.request.model": call.model,
        "gen_ai.request.stream": "true" if call.stream else None,
        "meshnode.program": origin.program,
        "meshnode.run": origin.run,
        "meshnode.caller": origin.node,
    }
    try:
        asked = _asked(call.body)
    except UNDECODABLE:
        asked = _Asked()  # let the server report the invalid body
    most = asked.max_completion_tokens or asked.max_output_tokens or asked.max_tokens
    told |= {
        "gen_ai.request.max_tokens": most,
        "gen_ai.request.temperature": asked.temperature,
        "gen_ai.request.top_p": asked.top_p,
        "gen_ai.request.seed": asked.seed,
    }
    _tell(span, told)
    return span


async def answer_within(span: Open, backend: Backend, call: Call) -> Answer:
    """Send a request within a span that ends with the last response chunk."""

    def over(error: BaseException | None, usage: Usage | None) -> None:
        if usage is not None:
            _tell(
                span,
                {
                    "gen_ai.usage.input_tokens": usage.prompt,
                    "gen_ai.usage.output_tokens": usage.completion,
                    "gen_ai.usage.cache_read.input_tokens": usage.cached or None,
                },
            )
        span.end(error)

    answer = await await_begun(span, backend(call))
    span.attributes["meshnode.endpoint"] = answer.endpoint
    if answer.status >= 400:
        span.attributes["error.type"] = str(answer.status)
    elif answer.body is None:
        span.attributes["gen_ai.response.time_to_first_chunk"] = f"{perf_counter() - span.began:.6f}"
    elif call.form != "embeddings":
        _tell(span, _told_by(answer.body))
    answer.when_read(over)
    return answer


def _told_by(body: bytes) -> dict[str, Any]:
    try:
        said = _said(body)
    except UNDECODABLE:
        return {}
    reasons = [said.stop_reason, *(choice.finish_reason for choice in said.choices)]
    return {
        "gen_ai.response.id": said.id,
        "gen_ai.response.model": said.model,
        "gen_ai.response.finish_reasons": ",".join(filter(None, reasons)),
    }


def _tell(span: Open, told: dict[str, Any]) -> None:
    """Set the non-empty values as string attributes of the span."""
    span.attributes.update((name, str(value)) for name, value in told.items() if value not in (None, ""))
