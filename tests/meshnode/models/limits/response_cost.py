"""Prices a response body."""

from __future__ import annotations

import json
from typing import Any

from consensus.machines.ledger import NANO
from meshnode.core.config.models import ModelSettings
from meshnode.models.limits.prices import price_of
from meshnode.models.responses.token_usage import usage_in


def usd(model: str, body: dict[str, Any], **settings: Any) -> float:
    price, usage = price_of(model, ModelSettings(**settings)), usage_in(json.dumps(body).encode())
    assert price is not None
    assert usage is not None
    return price.of(usage) / NANO
