"""Model prices, from the config or from prices.json, which records its source and date.

Money is counted in integer nanodollars so that sums are exact.
"""

from __future__ import annotations

import math
from functools import cache
from pathlib import Path

import msgspec

from consensus.machines.ledger import NANO
from meshnode.core.config.models import ModelSettings
from meshnode.models.request_types import Call, Usage
from meshnode.usage import Use

_PER_TOKEN = NANO / 1_000_000  # converts dollars per million tokens to nanodollars per token
DEFAULT_OUTPUT_TOKENS = 4096  # assumed output limit for requests that set none


class Price(msgspec.Struct, array_like=True, frozen=True):
    """A model's prices in dollars per million tokens.

    longest: maximum output tokens. above: prompt length beyond which long_input and long_output apply.
    """

    input: float
    output: float
    cached: float
    longest: int = 0
    above: int = 0
    long_input: float = 0.0
    long_output: float = 0.0

    def of(self, usage: Usage) -> int:
        """Return the cost of this usage in nanodollars."""
        is_long = 0 < self.above < usage.prompt
        cached = min(usage.cached, usage.prompt)
        fresh = (usage.prompt - cached) * (self.long_input if is_long else self.input)
        written = usage.completion * (self.long_output if is_long else self.output)
        return math.ceil((fresh + cached * self.cached + written) * _PER_TOKEN)

    def at_most(self, prompt: int, completion: int) -> int:
        """Return the cost in nanodollars, assuming no cached tokens."""
        return self.of(Usage(prompt, completion))


class _PriceList(msgspec.Struct):
    source: str
    taken: str
    models: dict[str, Price]


@cache
def listed() -> _PriceList:
    """Load the bundled price list."""
    return msgspec.json.decode((Path(__file__).parent / "prices.json").read_bytes(), type=_PriceList)


def price_of(name: str, settings: ModelSettings) -> Price | None:
    """Return the configured price, or else the list price. None means unknown, not free."""
    if settings.price_input is not None:
        cached = settings.price_input if settings.price_cached is None else settings.price_cached
        return Price(settings.price_input, settings.price_output or 0.0, cached)
    return listed().models.get(settings.model or name)


def cost_of(use: Use) -> float | None:
    """Return the cost in dollars as recorded by the mesh, or else at list price, or None if unknown.

    The model name may have a provider prefix, as in "openai/gpt-4o".
    """
    if use.priced and use.priced >= use.answered:
        return use.money / NANO
    price = listed().models.get(use.model) or listed().models.get(use.model.rpartition("/")[2])
    return None if price is None else price.of(Usage(use.prompt_tokens, use.completion_tokens)) / NANO


class _OutputLimits(msgspec.Struct):
    """The request fields that bound the output length."""

    max_tokens: int | None = None
    max_completion_tokens: int | None = None
    max_output_tokens: int | None = None
    n: int | None = None


_decode_output_limits = msgspec.json.Decoder(_OutputLimits).decode


def max_output_tokens(call: Call) -> int | None:
    """Return the request's output token limit across all choices, or None if it sets none."""
    if call.form == "embeddings":
        return 0
    try:
        limits = _decode_output_limits(call.body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return None  # let the server report the invalid body
    most = limits.max_completion_tokens or limits.max_output_tokens or limits.max_tokens
    return None if most is None else max(0, most) * max(1, limits.n or 1)
