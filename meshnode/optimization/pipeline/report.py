"""The last step of every search: words its held-out score and its gain. `cli.optimize.report` prints them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from meshnode.core.text.counts import counted
from meshnode.core.text.interval_text import describe_difference_interval, format_bounds
from meshnode.optimization.pipeline.test import why_worse

NO_GAIN = "none; no candidate beat the base"


def held_out_pairs(held_out: Mapping[str, Any] | None, best: int, base: str = "the base's {:.2f}") -> dict[str, str]:
    """Return the held-out score and the improvement over the base. best: 0 if the result is the base."""
    if held_out is None:
        return {"improvement": "not established without a held-out score; give --test FILE" if best else NO_GAIN}
    bounds = format_bounds(held_out["interval"])
    details = [f"95 % interval {bounds}"] if bounds else []
    details.append(counted(held_out["examples"], "test example"))
    details += [f"{held_out[name]} {name}" for name in ("failed", "cached") if held_out.get(name)]
    interval = describe_difference_interval(*held_out["difference_interval"])
    is_worse = why_worse({"held_out": held_out}) is not None
    if held_out["established"]:
        verdict = "established"
    elif is_worse:
        verdict = "worse than the base"
    else:
        verdict = "not established"
    difference = f"{held_out['difference']:+.2f} over {base.format(held_out['base_score'])}"
    return {
        "held-out score": f"{held_out['score']:.2f} ({'; '.join(details)})",
        "improvement": f"{difference} ({interval}); {verdict}" if best else NO_GAIN,
    }
