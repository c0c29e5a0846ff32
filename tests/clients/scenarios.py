"""The tasks that every client performs, and the loop that runs them in a driver."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from pydantic import BaseModel, Field

PNG = "iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAIAAACQd1PeAAAADElEQVR4nGP4z8AAAAMBAQDJ/pLvAAAAAElFTkSuQmCC"
PNG_URL = f"data:image/png;base64,{PNG}"
#: The client's final output by scenario. The stub model reports what reached it.
EXPECTED = {
    "text": "saw nothing",
    "tools": "saw rain in Oslo, rain in Lima, half past nine",
    "images": "saw the image",
    "tool-images": "saw the image",
    "structured": "stars=4",
    "loglikelihood": "[(-1.0, True)]",
}


class Check(NamedTuple):
    """One client run. url: the gateway, without /v1. api: the client's API format. model: the upstream protocol."""

    url: str
    api: str
    model: str
    scenario: str
    stream: bool

    @property
    def prompt(self) -> str:
        return f"Task <{self.scenario}>" + (", streamed" if self.stream else "")


class Rating(BaseModel):
    stars: int = Field(ge=1, le=5)


def forecast(city: str) -> str:
    """Return the weather.

    Args:
        city: The city's name.
    """
    return f"rain in {city}"


def clock() -> str:
    """Return the time."""
    return "half past nine"


def drive(run: Callable[[Check], Awaitable[object]]) -> None:
    """Run the checks given on stdin, and print the output or error of each."""

    async def run_all() -> None:
        for fields in json.load(sys.stdin):
            try:
                output = str(await run(Check(**fields)))
            except Exception as error:
                output = f"{type(error).__name__}: {error} {error.__cause__ or ''}"
            print(json.dumps({"output": output}), flush=True)

    asyncio.run(run_all())
