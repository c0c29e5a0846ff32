"""Compares computed costs with genai-prices' own calculator, on the vendor responses recorded by that project.

python -m benchmarks.billing PATH/TO/genai-prices/tests/dataset/usages.json
"""

from __future__ import annotations

import json
import sys
from collections import Counter
from pathlib import Path
from typing import Any

from genai_prices import extract_usage

from consensus.machines.ledger import NANO
from meshnode.core.config.models import ModelSettings
from meshnode.models.limits.prices import price_of
from meshnode.models.responses.token_usage import usage_in

TOLERANCE = 0.02


def reference_usd(body: dict[str, Any], provider: str) -> float | None:
    """Return genai-prices' cost of a response, or None if it cannot price it."""
    usage = body.get("usage", {})
    flavor = "responses" if provider == "openai" else "default"
    if "prompt_tokens" in usage:
        flavor = "chat" if "completion_tokens" in usage else "embeddings"
    tier = "flex" if "FLEX" in body.get("usageMetadata", {}).get("trafficType", "") else "default"
    try:
        extracted = extract_usage(body, provider_id=provider, api_flavor=flavor)
        return float(extracted.calc_price(price_context={"service_tier": tier}).total_price)
    except LookupError, ValueError:
        return None


def main(path: Path) -> None:
    counts: Counter[str] = Counter()
    for record in json.loads(path.read_text()):
        body, model = record["body"], record.get("model", "")
        price = price_of(model, ModelSettings()) if model else None
        expected = reference_usd(body, price.listed.provider) if price is not None and price.listed else None
        if price is None or expected is None:
            counts["skipped: no model name, or no price without the host's URL"] += 1
            continue
        usage = usage_in(json.dumps(body).encode())
        usd = 0.0 if usage is None else price.of(usage) / NANO
        is_close = abs(usd - expected) <= TOLERANCE * expected
        counts["within 2 %" if is_close else "different"] += 1
        if not is_close:
            print(f"{usd:.6f} USD against {expected:.6f}: {model}, {Path(body['file']).stem}")
    for outcome, count in counts.most_common():
        print(f"{count:5} {outcome}")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
