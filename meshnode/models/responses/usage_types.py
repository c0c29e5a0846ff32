"""The token usage of a model response."""

from __future__ import annotations

import msgspec

FLEX_QUEUE_S = 900.0  # how long vendors may queue a request at the flex tier
#: Tiers that cost no more than the standard one, or whose capacity is paid for in advance.
_STANDARD_TIERS = ("default", "standard", "standard_only", "auto", "on_demand", "scale", "reserved")


def tier_named(name: object) -> str:
    """Normalize any vendor's name for a service tier. The standard tier is the empty string."""
    name = name.get("type") if isinstance(name, dict) else name  # Bedrock's
    tier = name.lower().removeprefix("on_demand_").removeprefix("service_tier_") if isinstance(name, str) else ""
    return "" if tier in _STANDARD_TIERS or tier.endswith(("unspecified", "throughput")) else tier


class UsageDetails(msgspec.Struct, omit_defaults=True):
    """The properties of a response, other than token totals, that affect its price."""

    written: int = 0  # prompt tokens written to the prompt cache
    written_1h: int = 0  # the part of `written` that is cached for an hour
    media: dict[str, int] = {}  # parts of the totals: "input_audio", "cached_video", "output_image", …
    web_searches: int = 0
    file_searches: int = 0
    tier: str = ""  # the service tier; empty for the standard one
    us_only: bool = False
    billed_usd: float = 0.0  # the cost that the server states
    steps: list[tuple[str, Usage]] = []  # inference outside the totals, with its model if that differs
    response_id: str = ""
    model: str = ""  # the listed model that responded, if the request named an alias
    written_12h: int = 0  # the part of `written` that is cached for 12 hours


class Usage(msgspec.Struct, array_like=True):
    """Token usage reported by the server.

    Attributes:
        cached: the part of `prompt` served from its prompt cache.
        estimated: the response ended before usage was reported, so tokens were counted in transit.
        money: the cost in nanodollars, or None if unknown.
        details: only `written` and `tier` remain once the response is priced.
    """

    prompt: int = 0
    completion: int = 0
    cached: int = 0
    estimated: bool = False
    money: int | None = None
    details: UsageDetails | None = None
