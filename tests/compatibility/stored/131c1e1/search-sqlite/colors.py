"""A program that knows what its demos show, and nothing else."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import meshnode

app = meshnode.App()
DELAY_S = float(os.environ.get("DEMOS_DELAY_S", "0"))  # of each run
HOLD = os.environ.get("DEMOS_HOLD")  # runs with demos wait while this file exists
COLORS = {"apple": "red", "leaf": "green", "sky": "blue", "sun": "yellow"}


def examples(count: int) -> list[dict[str, Any]]:
    """Things and their colors; a few are wrong, and a demo of one teaches something wrong."""
    things = list(COLORS)
    return [
        {
            "text": f"thing {number} is a {things[number % 4]}",
            "answer": "pink" if number % 7 == 3 else COLORS[things[number % 4]],
        }
        for number in range(count)
    ]


@app.program("color")
def color() -> Callable[..., dict[str, Any]]:
    """Answers with the color of the demo that names the same thing."""

    def run(inputs: Mapping[str, Any], session: Any = None, state: Any = None) -> dict[str, Any]:
        time.sleep(DELAY_S)
        while HOLD and state and Path(HOLD).exists():
            time.sleep(0.01)
        thing = inputs["text"].split()[-1]
        for demo in (state or {}).get("demos", ()):
            if demo["text"].split()[-1] == thing:
                return {"answer": demo["answer"]}
        return {"answer": "unknown"}

    return run


@app.program("paid")
def paid() -> Callable[..., dict[str, Any]]:
    """Like "color", but each run pays for a request."""

    def run(inputs: Mapping[str, Any], session: Any = None, state: Any = None) -> dict[str, Any]:
        # The mock vendor bills 400 tokens for any prompt, and a budget reserves one for each byte.
        session.models.chat("gpt-4o", str([inputs, state]).ljust(400), max_tokens=5)
        return color()(inputs, session, state)

    return run
