"""The savings of a job's economy mode, and how commands show them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from meshnode.core.text.money import dollars

COSTLY_USD = 1.0


class Receipt(msgspec.Struct):
    """The sums over the responses that a job's attempts have paid for in economy mode.

    usd: their cost. usual_usd: what the script's own requests would have cost.
    eligible_usd: in a job without economy mode, the cost of the requests that it could have changed.
    """

    responses: int = 0
    flex_responses: int = 0
    input_tokens: int = 0
    cached_tokens: int = 0
    usd: float = 0.0
    usual_usd: float = 0.0
    eligible_usd: float = 0.0


def receipt_pairs(fields: Mapping[str, Any]) -> dict[str, str]:
    """Return the labeled lines for a receipt in JSON form; none for a job without economy mode."""
    receipt = msgspec.convert(fields, Receipt)
    if not receipt.responses:
        return {}
    saved, usual = receipt.usual_usd - receipt.usd, receipt.usual_usd
    amount = f"{dollars(abs(saved))} ({abs(saved) / (usual or 1):.0%}) against {dollars(usual)} without --economy"
    return {
        "cached": f"{receipt.cached_tokens:,} of {receipt.input_tokens:,} input tokens",
        "flex": f"{receipt.flex_responses / receipt.responses:.0%} of {receipt.responses:,} responses",
        "saved" if saved >= 0 else "paid extra": amount,
    }


def economy_hint(fields: Mapping[str, Any]) -> str:
    """Return the line that recommends economy mode after a costly job, or an empty string."""
    if (usd := fields.get("eligible_usd", 0.0)) < COSTLY_USD:
        return ""
    return f"{dollars(usd)} went to models with discounts for waiting or caching; `submit --economy` claims them"
