"""Estimates the tokens of a request before it is sent, as its vendor counts them. No I/O."""

from __future__ import annotations

import math

from meshnode.models.limits.price_list import ListedModel
from meshnode.models.limits.request_profile import RequestProfile
from meshnode.models.request_types import Usage

DEFAULT_OUTPUT_TOKENS = 4096  # least output reserved for a request that sets no maximum
MAX_OUTPUT_TOKENS = 128_000  # assumed longest output of any model
DECAY = 0.98
#: Lower maxima as LiteLLM's model list states them, by the start of a listed name. The price list has none.
_MAX_OUTPUTS = {"gpt-4o": 16_384, "gpt-4.1": 32_768, "gpt-4-turbo": 4096, "gemini-2": 65_536, "gemini-3": 65_536}
_LEAST_GENEROUS_TOKENS = 512
_TOKENS_PER_S = 200  # faster than the vendors' large models write
_MAX_BYTES_PER_TOKEN = 5  # English prose has a little over 4
_SHORT_BYTES = 4096  # in shorter requests, the chat template distorts the tokens per byte
_SHORT = "short"
_LONG = "long"
_CACHE_S, _LONG_CACHE_S = 300.0, 3600.0
_MAX_REMEMBERED = 4096
#: Vendors whose rate limits count actual output tokens rather than max_tokens.
_COUNTS_ACTUAL_OUTPUT = frozenset({"anthropic", "gemini"})


def longest_possible_output(listed: ListedModel | None) -> int:
    """Return the most tokens that a model writes for a request without an output limit."""
    if listed is None:
        return MAX_OUTPUT_TOKENS
    known = (tokens for prefix, tokens in _MAX_OUTPUTS.items() if listed.info.id.startswith(prefix))
    return min(MAX_OUTPUT_TOKENS, listed.info.context_window or MAX_OUTPUT_TOKENS, *known)


class TokenEstimator:
    """Estimates an endpoint's token usage from decaying maxima over recent requests."""

    def __init__(self, api: str, max_output: int = MAX_OUTPUT_TOKENS) -> None:
        self.max_output = max_output
        self.generous_output: int | None = None  # far above recent outputs, per choice; None before the first one
        self._counts_max_output = api not in _COUNTS_ACTUAL_OUTPUT
        self._counts_cache_reads = api != "anthropic"
        self._tokens_per_byte = {_SHORT: 0.3, _LONG: 0.3}
        self._media_factor = 1.0
        self._output_tokens = 250.0
        self._responses: dict[str, int] = {}  # context length by response id
        self._prefixes: dict[int, tuple[int, float]] = {}  # cached tokens and their expiry time

    def history(self, profile: RequestProfile) -> int | None:
        """Return the tokens that `previous_response_id` adds to the prompt, or None if unknown."""
        return self._responses.get(profile.previous_response) if profile.previous_response else 0

    def prompt(self, profile: RequestProfile) -> int:
        """Estimate the prompt tokens."""
        if not (profile.media_tokens or profile.previous_response):
            return self._text(profile)
        return self._text(profile) + self.media(profile) + (self.history(profile) or 0)

    def media(self, profile: RequestProfile) -> int:
        """Estimate the tokens of images, audio and files."""
        return math.ceil(profile.media_tokens * self._media_factor)

    def longest_output(self, profile: RequestProfile) -> int:
        """Return the output tokens to reserve budget for.

        A model's maximum is about a hundred times the typical output. Reserving it for every request without max_tokens
        would exhaust a half-spent budget.
        """
        most = profile.max_output
        if most is None:
            most = min(self.max_output, max(DEFAULT_OUTPUT_TOKENS, self.generous_output or 0))
        return most * profile.choices

    def unfinished_output(self, profile: RequestProfile, seen: int, usual: int, duration_s: float) -> int:
        """Estimate generously the output tokens that a server bills for a stream without final usage.

        The text that was seen may be dense, the server may continue for a while, and only time shows hidden reasoning.
        usual: its caller's longest recent output, per choice.
        """
        unseen = max(seen, max(DEFAULT_OUTPUT_TOKENS, usual) * profile.choices)
        by_time = math.ceil(duration_s * _TOKENS_PER_S) * profile.choices
        return min(self.longest_output(profile), max(seen + unseen, by_time))

    def rate_tokens(self, now_s: float, profile: RequestProfile) -> tuple[int, int]:
        """Return the expected and the lowest plausible count against a token limit."""
        output, certain = math.ceil(self._output_tokens), 0
        if profile.max_output is not None:
            certain = profile.max_output if self._counts_max_output else 0
            output = certain or min(output, profile.max_output)
        cached, expires_s = self._prefixes.get(profile.cache_prefix or 0, (0, 0.0))
        cached = cached if now_s < expires_s else 0
        expected = max(0, self.prompt(profile) - cached) + output * profile.choices
        least = max(0, profile.text_bytes // _MAX_BYTES_PER_TOKEN - cached) + certain * profile.choices
        return expected, min(least, expected)

    def counted(self, usage: Usage) -> int:
        """Return the tokens of a response that count against a token limit."""
        return usage.prompt + usage.completion - (0 if self._counts_cache_reads else usage.cached)

    def learn(self, now_s: float, profile: RequestProfile, usage: Usage) -> None:
        """Update the estimates from actual usage."""
        self._output_tokens = max(usage.completion / profile.choices, self._output_tokens * DECAY, 1.0)
        if self._output_tokens > self.max_output:  # the name is an alias of another model
            self.max_output = MAX_OUTPUT_TOKENS
        self.generous_output = max(_LEAST_GENEROUS_TOKENS, 8 * math.ceil(self._output_tokens))
        if profile.cache_prefix is not None and not self._counts_cache_reads:
            cached = usage.cached + (usage.details.written if usage.details is not None else 0)
            expires_s = now_s + (_LONG_CACHE_S if profile.caches_for_an_hour else _CACHE_S)
            _remember(self._prefixes, profile.cache_prefix, (cached, expires_s))
        if profile.has_hidden_input or profile.previous_response:
            return
        if profile.media_tokens:
            factor = (usage.prompt - self._text(profile)) / profile.media_tokens
            self._media_factor = max(factor, (factor + self._media_factor) / 2, 0.05)
        else:
            size = _LONG if profile.text_bytes > _SHORT_BYTES else _SHORT
            ratio = usage.prompt / (profile.text_bytes or 1)
            is_cached = usage.cached * 2 > usage.prompt  # an overestimate would dwarf the uncached remainder
            self._tokens_per_byte[size] = min(1.0, max(ratio, 0 if is_cached else self._tokens_per_byte[size] * DECAY))

    def remember_response(self, usage: Usage) -> None:
        """Store a response's context length for requests that continue it."""
        if usage.details is not None and usage.details.response_id:
            _remember(self._responses, usage.details.response_id, usage.prompt + usage.completion)

    def _text(self, profile: RequestProfile) -> int:
        size = _LONG if profile.text_bytes > _SHORT_BYTES else _SHORT
        return math.ceil(profile.text_bytes * self._tokens_per_byte[size])


def _remember[K, V](recent: dict[K, V], key: K, value: V) -> None:
    recent.pop(key, None)
    recent[key] = value
    if len(recent) > _MAX_REMEMBERED:
        del recent[next(iter(recent))]
