"""What a call to a model costs: as configured, or by a list of vendors' prices. prices.json says whose and of when.

Money is counted in billionths of a dollar, whole ones, so that sums are exact.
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

_PER_TOKEN = NANO / 1_000_000  # of a price for a million tokens
USUAL_TOKENS = 4096  # of an answer at most, where the call does not say


class Price(msgspec.Struct, array_like=True, frozen=True):
    """Dollars for a million tokens.

    longest: tokens that an answer may have. above: with more tokens of input, long_input and long_output count.
    """

    input: float
    output: float
    cached: float
    longest: int = 0
    above: int = 0
    long_input: float = 0.0
    long_output: float = 0.0

    def of(self, usage: Usage) -> int:
        """What an answer cost."""
        is_long = 0 < self.above < usage.prompt
        cached = min(usage.cached, usage.prompt)
        fresh = (usage.prompt - cached) * (self.long_input if is_long else self.input)
        written = usage.completion * (self.long_output if is_long else self.output)
        return math.ceil((fresh + cached * self.cached + written) * _PER_TOKEN)

    def at_most(self, prompt: int, completion: int) -> int:
        """What a call may cost, if nothing is cached."""
        return self.of(Usage(prompt, completion))


class _Listed(msgspec.Struct):
    source: str
    taken: str
    models: dict[str, Price]


@cache
def listed() -> _Listed:
    """The list that came with this release."""
    return msgspec.json.decode((Path(__file__).parent / "prices.json").read_bytes(), type=_Listed)


def price_of(name: str, settings: ModelSettings) -> Price | None:
    """As configured, else as listed for a vendor's own endpoint; None: not known, which is not nothing."""
    if settings.price_input is not None:
        cached = settings.price_input if settings.price_cached is None else settings.price_cached
        return Price(settings.price_input, settings.price_output or 0.0, cached)
    return listed().models.get(settings.model or name)


def cost_of(use: Use) -> float | None:
    """Dollars, as the mesh has counted them, else by the list; None: not known.

    Programs call models by other names than the list does: "openai/gpt-4o".
    """
    if use.priced and use.priced >= use.answered:
        return use.money / NANO
    price = listed().models.get(use.model) or listed().models.get(use.model.rpartition("/")[2])
    return None if price is None else price.of(Usage(use.prompt_tokens, use.completion_tokens)) / NANO


class _Asked(msgspec.Struct):
    """As much of a call as says how long its answer may get."""

    max_tokens: int | None = None
    max_completion_tokens: int | None = None
    max_output_tokens: int | None = None
    n: int | None = None


_asked = msgspec.json.Decoder(_Asked).decode


def longest_answer(call: Call) -> int | None:
    """The most tokens that the call lets its answers have; None: it does not say."""
    if call.form == "embeddings":
        return 0
    try:
        asked = _asked(call.body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return None  # the server will say what is wrong with it
    most = asked.max_completion_tokens or asked.max_output_tokens or asked.max_tokens
    return None if most is None else max(0, most) * max(1, asked.n or 1)
