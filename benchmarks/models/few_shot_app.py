"""The program that `benchmarks.models.routing` optimizes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import meshnode
from benchmarks.models.prefix_cache import few_shot_prompt

app = meshnode.App()


@app.program("few_shot")
def few_shot() -> Callable[..., Any]:
    def run(inputs: dict[str, str], session: Any, state: dict[str, Any]) -> dict[str, str]:
        prompt = few_shot_prompt(state["instructions"], state.get("demos", ()), inputs["question"])
        session.models.chat("small", prompt)
        return {"answer": "done"}  # always right, because a search stops if every score is 0

    return run
