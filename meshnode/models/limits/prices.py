"""Computes the cost of a request from configured and list prices.

Money is counted in integer nanodollars so that sums are exact. The price list's own calculator is not used, because it
would take longer than the rest of the request path.
"""

from __future__ import annotations

import math
import re
import time

from msgspec.structs import replace

from consensus.machines.ledger import NANO
from meshnode.core.config.models import ModelSettings
from meshnode.core.config.vendors import vendor_of
from meshnode.models.limits.price_list import ListedModel, Rates, RateTable, find_listed, unlisted_tier_factor
from meshnode.models.request_types import Usage, UsageDetails
from meshnode.usage import Use

_PER_TOKEN = NANO / 1_000_000  # converts dollars per million tokens to nanodollars per token
_INPUT, _OUTPUT, _READ = "input_mtok", "output_mtok", "cache_read_mtok"
_WRITE, _WRITE_1H = "cache_write_mtok", "cache_write_1h_mtok"
_WRITE_12H = "cache_write_12h_mtok"
#: Cache writes without a listed price, relative to the input price. Earlier models of the list charge nothing extra.
_WRITE_FACTORS = {_WRITE: 1.25, _WRITE_1H: 2.0, _WRITE_12H: 2.5}
_CHARGES_WRITES = re.compile(r"claude|gpt-(?:5\.[6-9]|[6-9])")
_US_ONLY_FACTOR = 1.1  # Anthropic's `inference_geo = "us"`
_MAX_TIERS = 16
_NO_DETAILS = UsageDetails()


class Price:
    """An endpoint's prices: its list prices, overridden by those in its settings."""

    def __init__(self, listed: ListedModel | None, settings: ModelSettings) -> None:
        self.listed = listed
        self._settings = settings
        self._tables: dict[str, RateTable] = {}  # by service tier
        self._minute = 0.0  # of `_tables`: list prices depend on the date and the time of day

    @property
    def input(self) -> float:
        """The standard price of a million input tokens in dollars."""
        return self.rates("", 0)[_INPUT]

    @property
    def output(self) -> float:
        """The standard price of a million output tokens in dollars."""
        return self.rates("", 0)[_OUTPUT]

    @property
    def charges_writes(self) -> bool:
        """Whether cache writes cost extra even if no rate is listed for them."""
        return self.listed is None or _CHARGES_WRITES.search(self.listed.info.id) is not None

    def of(self, usage: Usage) -> int:
        """Return the cost of this usage in nanodollars."""
        details = usage.details or _NO_DETAILS
        if details.model and (served := price_of(details.model, ModelSettings(base=self._settings.base))):
            return served.of(replace(usage, details=replace(details, model="")))
        if details.billed_usd and self.listed is not None and self.listed.provider == "openrouter":
            return round(details.billed_usd * NANO)  # the price depends on the host that it routed to
        rates = self.rates(details.tier, usage.prompt)
        cached = min(usage.cached, usage.prompt)
        cost = (usage.prompt - cached) * rates[_INPUT] + cached * rates[_READ] + usage.completion * rates[_OUTPUT]
        if details != _NO_DETAILS:
            cost += _token_surcharges(rates, details, usage.prompt - cached)
            cost *= _US_ONLY_FACTOR if details.us_only else 1.0
        if details.web_searches or details.file_searches:
            cost += 1000 * self._search_fees(rates, details)
        cost += 1000 * rates.get("requests_kcount", 0.0)
        total = math.ceil(cost * _PER_TOKEN - 1e-4)  # do not round up floating-point noise
        for model, step in details.steps:
            other = price_of(model, ModelSettings(base=self._settings.base)) if model else None
            total += (other or self).of(step)
        return total

    def _search_fees(self, rates: Rates, details: UsageDetails) -> float:
        web = details.web_searches
        if self.listed is not None and self.listed.info.id.startswith("gemini-2"):
            web = min(web, 1)  # billed per grounded prompt
        files = details.file_searches
        return web * rates.get("web_searches_kcount", 0.0) + files * rates.get("storage_searches_kcount", 0.0)

    def rates(self, tier: str, prompt: int) -> Rates:
        """Return the current rates for a service tier and prompt length."""
        now_s = time.time()
        if now_s // 60 != self._minute or len(self._tables) > _MAX_TIERS:
            self._minute, self._tables = now_s // 60, {}
        table = self._tables.get(tier)
        if table is None:
            table = self._tables[tier] = self._table(tier, now_s)
        for above, rates in table:
            if prompt > above:
                return rates
        return table[-1][1]

    def _table(self, tier: str, now_s: float) -> RateTable:
        settings = self._settings
        table, standard = [(0, Rates())], Rates()
        if self.listed is not None:
            table, standard = self.listed.rates(tier, now_s), self.listed.rates("", now_s)[-1][1]
        # A configured price replaces the standard rate at every prompt length. Related rates keep their ratio to it.
        configured = Rates()
        for unit, price, related in (
            (_INPUT, settings.price_input, ("input_", "cache_")),
            (_OUTPUT, settings.price_output, ("output_",)),
            (_READ, settings.price_cached, (_READ,)),
        ):
            if price is not None and standard.get(unit):
                short = table[-1][1].items()
                configured |= {name: rate / standard[unit] * price for name, rate in short if name.startswith(related)}
            elif price is not None:
                configured[unit] = price * unlisted_tier_factor("", tier)
        for _, rates in table:
            rates.update(configured)
            base = rates.setdefault(_INPUT, rates.get(_OUTPUT, 0.0))
            rates.setdefault(_OUTPUT, base)
            rates.setdefault(_READ, base)
            for unit, factor in _WRITE_FACTORS.items():
                rates.setdefault(unit, base * factor if self.charges_writes else rates.get(_WRITE, base))
        return table


def _token_surcharges(rates: Rates, details: UsageDetails, uncached: int) -> float:
    """Return the cost of cache writes and media beyond that of plain text, in microdollars."""
    written = min(details.written, uncached)
    cost = written * (rates[_WRITE] - rates[_INPUT])
    if details.written_1h or details.written_12h:
        cost += min(details.written_1h, written) * (rates[_WRITE_1H] - rates[_WRITE])
        cost += min(details.written_12h, written) * (rates[_WRITE_12H] - rates[_WRITE])
    for name, tokens in details.media.items():
        side, _, modality = name.partition("_")
        unit, plain = (f"cache_{modality}_read_mtok", _READ) if side == "cached" else (f"{name}_mtok", f"{side}_mtok")
        cached = details.media.get(f"cached_{modality}", 0) if side == "input" else 0
        cost += max(0, tokens - cached) * (rates.get(unit, rates[plain]) - rates[plain])
    return cost


def price_of(name: str, settings: ModelSettings) -> Price | None:
    """Return an endpoint's prices. None means unknown, not free."""
    listed = find_listed(settings.model or name, settings.base)
    if listed is None and settings.model and (vendor := vendor_of(name)) and name == f"{vendor.name}/{settings.model}":
        listed = find_listed(name)  # a vendor's model has its price behind a proxy too
    if listed is None and settings.price_input is None and not settings.price_output:
        return None
    return Price(listed, settings)


def cost_of(use: Use) -> float | None:
    """Return the cost in dollars as recorded by the mesh, or else at list price, or None if unknown.

    The model name may have a provider prefix, as in "openai/gpt-4o".
    """
    if use.priced and use.priced >= use.answered:
        return use.money / NANO
    if (price := price_of(use.model, ModelSettings())) is None:
        return None
    # The counts are sums over many requests, so they must not select a long-context rate.
    rates = price.rates("", use.prompt_tokens // max(1, use.answered))
    return (use.prompt_tokens * rates[_INPUT] + use.completion_tokens * rates[_OUTPUT]) / 1e6
