"""The time from the start of a search to its first model call, by the number of rows in its file.

    python -m benchmarks.demos.first_call [--rounds 3] [ROWS...]

The rows are pairs of docstrings. One node has the app, and its worker has started. The time
includes the command's own start.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import random
import signal
import socket
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from benchmarks.demos.timing import APP, spread
from examples import docstrings
from examples.processes import Processes
from meshnode.core.asgi_server import AsgiServer
from meshnode.models.embedded.api import application

SEARCHES = ("demos select {} -k auto", "demos select {} -k 8", "optimize {} --demos auto", "optimize {}")


class WatchedModel:
    """The stand-in model as an ASGI application. called_at: the times of its completions."""

    def __init__(self) -> None:
        self._app = application()
        self.called_at: list[float] = []

    async def __call__(self, scope: dict[str, Any], receive: Any, send: Any) -> None:
        if scope.get("method") == "POST":
            self.called_at.append(time.monotonic())
        await self._app(scope, receive, send)


def write_rows(path: Path, count: int) -> None:
    """Write rows that no cache has seen."""
    train, _ = docstrings.load()
    with path.open("w") as file:
        for _ in range(count):
            first, second = random.sample(train, 2)
            print(json.dumps(first | {"docstring": f"{first['docstring']} {second['docstring']}"}), file=file)


async def first_call_s(model: WatchedModel, search: str, rows: int, directory: Path) -> float:
    """Start a search, return the seconds until its first call, and interrupt it."""
    await asyncio.to_thread(write_rows, directory / "data.jsonl", rows)
    model.called_at.clear()
    began = time.monotonic()
    line = search.format("module_of data.jsonl --metric exact").split()
    pipe = asyncio.subprocess.PIPE
    command = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "meshnode", *line, cwd=directory, stdout=pipe, stderr=pipe
    )
    ended = asyncio.create_task(command.communicate())
    while not model.called_at:
        assert not ended.done(), ended.result()[1].decode()[-2000:]
        await asyncio.wait([ended], timeout=0.05)
    command.send_signal(signal.SIGINT)
    await ended
    await asyncio.sleep(2)  # until its last requests have arrived
    return model.called_at[0] - began


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rows", nargs="*", type=int, default=[200, 50_000])
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    model = WatchedModel()
    with (
        tempfile.TemporaryDirectory(prefix="first-call-") as name,
        socket.create_server(("127.0.0.1", 0), backlog=1024) as listener,
        Processes(Path(name)) as processes,
    ):
        directory = Path(name)
        server = AsgiServer(model, listener, close_timeout_s=5)
        await server.start()
        os.environ.update(OPENAI_BASE_URL=f"http://{server.address}/v1", OPENAI_API_KEY="made-up-vendor-key")
        os.environ.update(MESHNODE_RUNTIME_DIR=f"{name}/run", DSPY_CACHEDIR=f"{name}/cache")
        os.environ.update(LITELLM_LOCAL_MODEL_COST_MAP="True", PYTHONPATH=name)
        (directory / "app.py").write_text(APP)
        flags = f"--port 0 --data-dir {name}/node --app app:app --provider openai --workers 1"
        await processes.start("node", ["start", *flags.split()]).wait_ready(120)
        await first_call_s(model, SEARCHES[0], 20, directory)
        for rows in options.rows:
            for search in SEARCHES:
                seconds = [await first_call_s(model, search, rows, directory) for _ in range(options.rounds)]
                print(f"{rows:,} rows, {search.format('…')}: {spread(seconds, 1)} s", flush=True)
        await server.close()


if __name__ == "__main__":
    asyncio.run(main())
