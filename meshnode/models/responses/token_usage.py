"""Extracts billable usage from each vendor's buffered and streamed responses.

| format | location |
|---|---|
| chat | `usage`; when streaming, in the last event, which on some servers also has text |
| responses | `usage`, and tool calls in `output`; when streaming, in the last event's `response` |
| messages | `usage`; when streaming, input in `message_start`, output in `message_delta`; cached tokens are extra |
| Gemini | `usageMetadata`; when streaming, final once a candidate has a `finishReason` |
| Gemini's interactions | `usage`; when streaming, in the last event's `interaction` |

A counter of an unexpected type is ignored, so that it cannot fail an otherwise valid response.
"""

from __future__ import annotations

import re
from typing import Any

import msgspec

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.sse import data_of
from meshnode.models.responses.stream import EventFilter
from meshnode.models.responses.usage_types import Usage, UsageDetails, tier_named

_NUMBER = int | float
_MAX_COUNT = 1 << 32
_NO_DETAILS = UsageDetails()
_MODALITIES = ("audio", "image", "video")
_PLAIN_COUNTERS = frozenset({"prompt_tokens", "completion_tokens", "total_tokens"})
_HAS_USAGE = re.compile(rb'"(?:usage(?!"\s*:\s*null)|candidates")').search
_BYTES_PER_TOKEN = 4
#: Generated text in any format. Few servers report a running count, and an event may hold dozens of tokens.
_GENERATED = re.compile(
    rb'"(?:text|content|delta|thinking|reasoning\w*|arguments|partial_json|input|response)":\s*"((?:[^"\\]++|\\.)++)"'
)


class _Payload(msgspec.Struct, rename={"metadata": "usageMetadata"}):
    """The billing-related fields of a response."""

    usage: Any = None
    metadata: Any = None
    service_tier: Any = None
    id: Any = None
    status: Any = None
    output: Any = None
    candidates: Any = None


class _Event(_Payload):
    """The billing-related fields of a stream event."""

    response: _Payload | None = None
    message: _Payload | None = None
    interaction: _Payload | None = None
    choices: list[msgspec.Raw] | None = None


_decode_event = msgspec.json.Decoder(_Event).decode
_decode_body = msgspec.json.Decoder(_Payload).decode


def usage_in(body: bytes) -> Usage | None:
    """Return a buffered response's usage, if any. Raises one of UNDECODABLE unless it is a JSON object."""
    payload = _decode_body(body)
    if payload.metadata:
        return _gemini_usage(_object(payload.metadata), _gemini_searches(payload))
    return _usage(_object(payload.usage), payload)


def generated_tokens(events: bytes, start: int = 0) -> int:
    """Estimate the tokens of the text in stream events, from an offset on."""
    return sum([len(text) // _BYTES_PER_TOKEN or 1 for text in _GENERATED.findall(events, start)])


def _object(value: Any) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}


def _objects(value: Any) -> list[dict[str, Any]]:
    return [one for one in value if isinstance(one, dict)] if isinstance(value, list) else []


def count_of(counters: dict[str, Any], *names: str) -> int:
    """Return the first of these counters that is positive, or 0."""
    for name in names:
        if name in counters and isinstance(value := counters[name], _NUMBER) and 0 < value < _MAX_COUNT:
            return int(value)
    return 0


def _usage(counters: dict[str, Any], payload: _Payload) -> Usage | None:
    """Parse usage in OpenAI's or Anthropic's format. Return None if it is empty or not final."""
    if not counters or payload.status in ("queued", "in_progress"):
        return None
    if "total_input_tokens" in counters:
        return _interaction_usage(counters, payload)
    if counters.keys() <= _PLAIN_COUNTERS and payload.service_tier is None and payload.output is None:
        prompt, completion = _totals(counters, count_of(counters, "prompt_tokens"))
        return Usage(prompt, completion) if prompt or completion else None
    inputs = _object(counters.get("prompt_tokens_details") or counters.get("input_tokens_details"))
    outputs = _object(counters.get("completion_tokens_details") or counters.get("output_tokens_details"))
    read, written = count_of(counters, "cache_read_input_tokens"), count_of(counters, "cache_creation_input_tokens")
    # Proxies put Anthropic's cache counters beside a `prompt_tokens` that already includes them.
    prompt = count_of(counters, "prompt_tokens") or count_of(counters, "input_tokens") + read + written
    prompt, completion = _totals(counters, prompt)
    cached = (
        read
        or count_of(inputs, "cached_tokens")
        or count_of(counters, "prompt_cache_hit_tokens", "num_cached_tokens", "cached_tokens")
    )
    lifetimes = _object(counters.get("cache_creation") or inputs.get("cache_creation_token_details"))
    tier = "fast" if counters.get("speed") == "fast" else payload.service_tier or counters.get("service_tier")
    details = UsageDetails(
        written=written or count_of(inputs, "cache_write_tokens", "cache_creation_tokens"),
        written_1h=count_of(lifetimes, "ephemeral_1h_input_tokens"),
        written_12h=count_of(_object(inputs.get("cache_write_tokens_details")), "ttl_12h_tokens"),
        web_searches=count_of(_object(counters.get("server_tool_use")), "web_search_requests"),
        tier=tier_named(tier),
        us_only=counters.get("inference_geo") == "us",
    )
    for side, counts in (("input", inputs), ("output", outputs)):
        if not counts:
            continue
        for modality in _MODALITIES:
            if tokens := count_of(counts, f"{modality}_tokens"):
                details.media[f"{side}_{modality}"] = tokens
    if isinstance(cost := counters.get("cost"), int | float) and 0 < cost < 1e6 and not counters.get("is_byok"):
        details.billed_usd = cost
    if payload.output is not None:
        _add_response_details(details, payload)
    for step in _objects(counters.get("iterations")):
        # The top-level counters cover steps of the type "message" only.
        if step.get("type") != "message" and (extra := _usage({**step, "iterations": None}, _Payload())):
            details.steps.append((str(step.get("model") or ""), extra))
    if not (prompt or completion or details.steps):
        return None
    return Usage(prompt, completion, cached, details=None if details == _NO_DETAILS else details)


def _totals(counters: dict[str, Any], prompt: int) -> tuple[int, int]:
    """Return the prompt and completion tokens, reconciled with the total."""
    completion, total = count_of(counters, "completion_tokens", "output_tokens"), count_of(counters, "total_tokens")
    if prompt:
        return prompt, max(completion, total - prompt)  # Gemini and xAI count reasoning in the total only
    return max(0, total - completion), completion


def _add_response_details(details: UsageDetails, payload: _Payload) -> None:
    """Add the id and the billable tool calls of a Responses API object."""
    details.response_id = payload.id if isinstance(payload.id, str) else ""
    items = _objects(payload.output)
    actions = [
        _object(one.get("action")).get("type", "search") for one in items if one.get("type") == "web_search_call"
    ]
    details.web_searches = details.web_searches or actions.count("search")
    details.file_searches = sum(one.get("type") == "file_search_call" for one in items)


def _gemini_searches(payload: _Payload) -> int:
    queries = (_object(one.get("groundingMetadata")).get("webSearchQueries") for one in _objects(payload.candidates))
    return sum(len(one) for one in queries if isinstance(one, list))


def _gemini_usage(counters: dict[str, Any], searches: int) -> Usage | None:
    prompt = count_of(counters, "promptTokenCount") + count_of(counters, "toolUsePromptTokenCount")
    completion = count_of(counters, "candidatesTokenCount") + count_of(counters, "thoughtsTokenCount")
    if not (prompt or completion):
        return None
    details = UsageDetails(
        web_searches=searches, tier=tier_named(counters.get("serviceTier") or counters.get("trafficType"))
    )
    for side, field in (("input", "prompt"), ("cached", "cache"), ("output", "candidates")):
        for one in _objects(counters.get(f"{field}TokensDetails")):
            if (modality := str(one.get("modality")).lower()) in _MODALITIES:
                details.media[f"{side}_{modality}"] = count_of(one, "tokenCount")
    cached = count_of(counters, "cachedContentTokenCount")
    return Usage(prompt, completion, cached, details=None if details == _NO_DETAILS else details)


def _interaction_usage(counters: dict[str, Any], payload: _Payload) -> Usage:
    prompt = count_of(counters, "total_input_tokens") + count_of(counters, "total_tool_use_tokens")
    thoughts = count_of(counters, "total_thought_tokens", "total_reasoning_tokens")
    details = UsageDetails(tier=tier_named(payload.service_tier))
    for side in ("input", "cached", "output"):
        for one in _objects(counters.get(f"{side}_tokens_by_modality")):
            if (modality := str(one.get("modality")).lower()) in _MODALITIES:
                details.media[f"{side}_{modality}"] = count_of(one, "tokens")
    completion, cached = count_of(counters, "total_output_tokens") + thoughts, count_of(counters, "total_cached_tokens")
    return Usage(prompt, completion, cached, details=None if details == _NO_DETAILS else details)


class UsageCounter(EventFilter):
    """Counts a stream's tokens in transit.

    show: whether the client requested usage. If not, usage-only chat events are dropped.
    """

    usage: Usage

    def __init__(self, *, show: bool) -> None:
        self._show = show
        self.usage = Usage(estimated=True)
        self._counters: dict[str, Any] = {}  # Anthropic spreads them over two events
        self._searches = 0
        self._is_finished = False

    def feed(self, event: bytes, output: list[bytes]) -> None:
        """Count an event's tokens."""
        if not _HAS_USAGE(event):
            self._estimate(event)
        elif not self._read_usage(event):
            return
        output.append(event)

    def end(self, rest: bytes, output: list[bytes]) -> None:
        """Treat the last running total as final."""
        super().end(rest, output)
        if self._counters.get("completion_tokens"):
            self.usage.estimated = False

    def _estimate(self, event: bytes) -> None:
        if self.usage.estimated:
            if self._counters and event.rstrip().endswith(b"[DONE]"):
                self.usage.estimated = False
            elif (start := event.find(b'"delta"')) >= 0 and "completion_tokens" not in self._counters:
                self.usage.completion += generated_tokens(event, start) or 1

    def _read_usage(self, event: bytes) -> bool:
        """Parse an event that may report usage, and return whether to forward it."""
        try:
            decoded = _decode_event(data_of(event))
        except UNDECODABLE:
            return True
        if decoded.metadata or decoded.candidates:
            self._take_gemini(decoded)
            return True
        holder = decoded if decoded.usage is not None else decoded.response or decoded.message or decoded.interaction
        if holder is not None and holder.usage is not None:
            self._counters |= {name: value for name, value in _object(holder.usage).items() if value}
            if (usage := _usage(self._counters, holder)) is not None:
                # Neither message_start nor a running total beside unfinished text is final.
                is_running = bool(decoded.choices) and b'"finish_reason":"' not in event.replace(b" ", b"")
                usage.estimated = decoded.message is not None or is_running
                self.usage = usage
            return self._show or bool(decoded.choices) or decoded.choices is None
        self._estimate(event)
        return True

    def _take_gemini(self, event: _Event) -> None:
        self._searches = max(self._searches, _gemini_searches(event))
        self._counters |= _object(event.metadata)
        candidates = _objects(event.candidates)
        self._is_finished |= any(one.get("finishReason") for one in candidates)
        if (usage := _gemini_usage(self._counters, self._searches)) is not None:
            usage.estimated = bool(candidates) and not self._is_finished
            self.usage = usage
