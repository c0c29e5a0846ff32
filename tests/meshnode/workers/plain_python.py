"""Programs that behave differently in a worker process than in one Python process, unless the worker takes care."""

from __future__ import annotations

import json
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import meshnode
from meshnode.programs.tasks.ownership import current_owner, likely_owner

app = meshnode.App()
bookings: dict[str, list[str]] = {"flights": []}
PRICES = {"flight": 1}
shared_pool = ThreadPoolExecutor(1)
both_running = threading.Barrier(2)


def book(name: str) -> None:
    bookings["flights"].append(name)


TOOLS = [book]


@app.program("agent")
def agent() -> Any:
    return lambda inputs: {"done": [tool("alice") for tool in TOOLS]}


@app.program("stateful")
def stateful() -> Any:
    return lambda inputs, state: {"answer": "b", "done": [tool("alice") for tool in TOOLS]}


@app.program("reader")
def reader() -> Any:
    return lambda inputs: {"price": json.dumps(PRICES)}


def drawing(generator: random.Random) -> Any:
    return lambda inputs: {"number": generator.random()}


app.program("unseeded")(lambda: drawing(random.Random()))
app.program("seeded")(lambda: drawing(random.Random(1)))


def user_here() -> str:
    return (current_owner() or likely_owner())[3]


@app.tool
def whose() -> str:
    """Return the user that the tool's model requests would be charged to."""
    return user_here()


@app.program("owners")
def owners() -> Any:
    return _owners


def _owners(inputs: Any, session: Any) -> Any:
    both_running.wait(60)
    found = [shared_pool.submit(user_here).result(), session.tools.whose()]
    thread = threading.Thread(target=lambda: found.append(user_here()))
    thread.start()
    thread.join()
    both_running.wait(60)
    return {"users": found}


@app.program("sdk")
def sdk() -> Any:
    def run(inputs: Any) -> Any:
        import openai

        return {"answer": openai.OpenAI().responses.create(model="gpt-4o", input="Why?").output_text}

    return run
