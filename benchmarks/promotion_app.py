"""The app of `benchmarks.promotion`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import meshnode

app = meshnode.App()
app.variable("round", int, 0)


@app.program("qa")
def qa() -> Callable[..., dict[str, int]]:
    """Return the round that the state and the variable each name."""

    def run(_inputs: Mapping[str, Any], session: Any, state: Mapping[str, Any] | None = None) -> dict[str, int]:
        return {"promotion": (state or {}).get("number", 0), "variable": session.variables["round"]}

    return run
