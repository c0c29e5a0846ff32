"""Looks up list prices in the `genai-prices` package, which is loaded on first use and never goes online.

prices.json supplements it with a few models that it lacks.
"""

from __future__ import annotations

import re
import time
from datetime import UTC, datetime
from difflib import get_close_matches
from functools import cache, lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

import msgspec

from meshnode.core.config.vendors import VENDORS

if TYPE_CHECKING:
    from genai_prices.types import ModelInfo

#: Dollars by unit, named as in genai-prices: "input_mtok" per million tokens, "web_searches_kcount" per thousand calls.
Rates: TypeAlias = dict[str, float]
#: Rates by the prompt length above which they apply, longest first. The last entry is for 0.
RateTable: TypeAlias = list[tuple[int, Rates]]

#: Vendors whose models cost the list price behind any proxy. Open-weight models have no price at an unknown address.
_PROPRIETARY = ("openai", "anthropic", "google", "x-ai")
_OPEN_WEIGHTS = re.compile(r"gpt-oss|gemma|llama|qwen|deepseek|mistral|glm|kimi|minimax", re.I)
_PREFIXES = {"gemini": "google", "vertex_ai": "google", "bedrock": "aws", "xai": "x-ai", "together_ai": "together"}
_HUGGING_FACE = "https://router.huggingface.co/v1"
#: The price of a service tier without listed rates, relative to the standard one: the highest that is known for it.
_TIER_FACTORS = {"": 1.0, "flex": 1.0, "batch": 1.0, "priority": 2.5}
_PROVIDER_TIER_FACTORS = {
    ("google", "flex"): 0.5, ("google", "priority"): 1.8, ("openai", "fast"): 2.5, ("anthropic", "priority"): 1.0,
}  # fmt: skip
_HIGHEST_TIER_FACTOR = 6.0


def unlisted_tier_factor(provider: str, tier: str) -> float:
    """Return the multiple of the standard rates to charge for a tier that has no listed ones."""
    return _PROVIDER_TIER_FACTORS.get((provider, tier)) or _TIER_FACTORS.get(tier, _HIGHEST_TIER_FACTOR)


class ListedModel(NamedTuple):
    """A model's entry in the price list."""

    provider: str
    info: ModelInfo

    def rates(self, tier: str, at_s: float) -> RateTable:
        """Return the rates of a service tier at a Unix time."""
        at = datetime.fromtimestamp(at_s, UTC)
        listed = self.info.get_prices(at, {"service_tier": tier, "speed": tier} if tier else None)
        standard, factor = vars(self.info.get_prices(at)), unlisted_tier_factor(self.provider, tier)
        if factor < 1 and vars(listed) == standard:  # Gemini's flex rates are those of its batches
            listed = self.info.get_prices(at, {"processing": "batch"})
        unlisted = {unit for unit, price in vars(listed).items() if price is standard.get(unit)}
        steps = {
            unit: {0: getattr(price, "base", price)} | {one.start: one.price for one in getattr(price, "tiers", ())}
            for unit, price in vars(listed).items()
            if price is not None and not unit.startswith("_")
        }

        def rate(unit: str, above: int) -> float:
            price = steps[unit][max(start for start in steps[unit] if start <= above)]
            is_scaled = unit in unlisted and unit.endswith("_mtok") and (factor > 1 or "cache" not in unit)
            return float(price) * (factor if is_scaled else 1.0)

        starts = sorted({0}.union(*steps.values()), reverse=True)
        return [(above, {unit: rate(unit, above) for unit in steps}) for above in starts]


@lru_cache(maxsize=1024)
def find_listed(model: str, base: str | None = None) -> ListedModel | None:
    """Find a model at the vendor that serves `base`, or that its prefix names ("groq/…"), or at its maker."""
    from genai_prices.data_snapshot import get_snapshot

    providers = get_snapshot().providers
    by_id = {one.id: one for one in providers}
    model = model.removeprefix("models/")
    candidates = [(provider, model) for provider in _providers_at(base)]
    prefix, _, rest = model.partition("/")
    if base is None and rest and prefix != "openai":  # "openai/" stands for any compatible server
        candidates.append((_PREFIXES.get(prefix, prefix), rest))
    bare = model.rpartition("/")[2]
    if not _OPEN_WEIGHTS.search(model):
        candidates += [(provider, bare) for provider in _PROPRIETARY]
    for provider, name in candidates:
        if provider in by_id and (info := by_id[provider].find_model(name, all_providers=providers)) is not None:
            return ListedModel(provider, info)
    return _at_hugging_face(model) if base and base.startswith(_HUGGING_FACE) else _supplement().get(bare)


def _at_hugging_face(model: str) -> ListedModel | None:
    """Find "MODEL:HOST" at that host. Otherwise the router chooses one, so take the most expensive."""
    from genai_prices.data_snapshot import get_snapshot

    name, _, host = model.partition(":")
    hosts = [one for one in get_snapshot().providers if one.id.startswith("huggingface_")]
    found = [ListedModel(one.id, info) for one in hosts if (info := one.find_model(name)) is not None]
    named = [one for one in found if one.provider == f"huggingface_{host}"]
    return max(named or found, key=lambda one: sum(one.rates("", time.time())[-1][1].values()), default=None)


@lru_cache(maxsize=256)
def spelling_hint(model: str, base: str | None = None) -> str:
    """Return a sentence with the listed names nearest to an unlisted one, or an empty string if none is near."""
    from genai_prices.data_snapshot import get_snapshot

    prefix, _, rest = model.partition("/")
    is_prefixed = rest and prefix in VENDORS
    name, lead = (rest, f"{prefix}/") if is_prefixed else (model, "")
    wanted = [_PREFIXES.get(prefix, prefix)] if is_prefixed else _providers_at(base) or _PROPRIETARY
    known = {info.id for one in get_snapshot().providers if one.id in wanted for info in one.models}
    known = {one for one in known if one.startswith("ft:") == name.startswith("ft:")}  # fine-tuned models
    nearest = [] if name in known else get_close_matches(name[:200], known, n=3, cutoff=0.8)
    names = " or ".join(repr(lead + one) for one in nearest)
    return f"no listed model is named {model!r}; did you mean {names}?" if nearest else ""


def _providers_at(base: str | None) -> list[str]:
    from genai_prices.data_snapshot import get_snapshot

    url = (base or "").replace("//api.together.ai", "//api.together.xyz", 1)  # the list has only its older domain
    return [one.id for one in get_snapshot().providers if url and re.match(one.api_pattern, url)]


@cache
def _supplement() -> dict[str, ListedModel]:
    from genai_prices.types import ClauseEquals, ModelInfo, ModelPrice, Tier, TieredPrices

    found = {}
    for name, units in msgspec.json.decode((Path(__file__).parent / "prices.json").read_bytes())["models"].items():
        prices = {
            unit: TieredPrices(price[0], [Tier(*price[1:])]) if isinstance(price, list) else price
            for unit, price in units.items()
        }
        found[name] = ListedModel("", ModelInfo(name, ClauseEquals(name), prices=ModelPrice(**prices)))
    return found
