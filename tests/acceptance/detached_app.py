"""Programs that log their calls and stop at the row number in a file, so that faults hit a run midway."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from typing import Any

import meshnode

app = meshnode.App()


async def admit(number: int) -> None:
    folder = Path(os.environ["GATE_FOLDER"])
    while number >= int((folder / "gate").read_text() or 0):  # noqa: ASYNC110 - written by the test's process
        await asyncio.sleep(0.1)
    with (folder / "calls").open("a") as calls:
        calls.write(f"{number}\n")


@app.program("square")
def square() -> Any:
    async def run(inputs: Any, session: Any = None) -> dict[str, str]:
        await admit(inputs["n"])
        return {"answer": str(inputs["n"] ** 2)}

    return run


@app.program("chat")
def chat() -> Any:
    def run(inputs: Any, session: Any) -> dict[str, str]:
        asyncio.run(admit(inputs["n"]))
        return {"answer": session.models.chat("gpt", str(inputs["n"]), max_tokens=2).text}

    return run
