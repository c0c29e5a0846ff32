"""Three real nodes with a run, a model and a dashboard, whose changes are triggered one at a time."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import httpx

import meshnode
from tests.meshnode.models.stub import Stub, completion
from tests.meshnode.nodes import Nodes
from tests.support.waiting import until

_rows = threading.Semaphore(0)


def gated(example: Any, session: Any = None) -> dict[str, str]:
    _rows.acquire(timeout=120)
    return {"answer": "yes"}


class LiveMesh:
    """`worker` has the program and the model, and coordinates the run. `viewer` and `other` have neither.

    dashboard: the sections of the viewer's GET /events. waiting: the last status of its GET /detached-runs/RUN/result.
    """

    def __init__(self, nodes: Nodes, responses: asyncio.Semaphore, stack: AsyncExitStack) -> None:
        self.worker, self.viewer, self.other = nodes["worker"], nodes["viewer"], nodes["other"]
        self.responses = responses
        self.dashboard: dict[str, Any] = {}
        self.waiting: dict[str, Any] = {}
        self._stack = stack

    def spawn(self, work: Any) -> asyncio.Task[Any]:
        task = asyncio.ensure_future(work)
        self._stack.push_async_callback(lambda: asyncio.gather(task, return_exceptions=True))
        self._stack.callback(task.cancel)
        return task

    def open_dashboard(self) -> None:
        self._read("/events", lambda line: line.startswith("data: ") and self.dashboard.update(json.loads(line[6:])))

    async def start_run(self, rows: int) -> None:
        examples = [{"n": number, "answer": "yes"} for number in range(rows)]
        run = await self.worker.detached.evaluate("gated", examples, metric="exact")
        self._read(f"/detached-runs/{run.id}/result", lambda line: self.waiting.update(json.loads(line)))
        await until(lambda: self.waiting.get("status", {}).get("progress"), "the run's first progress")

    def finish_row(self) -> None:
        _rows.release()

    def shown(self, section: str, field: str, **where: Any) -> Any:
        """Return a field of the first matching item of a dashboard section."""
        return next((one.get(field) for one in self.dashboard.get(section, ()) if where.items() <= one.items()), None)

    def routed_load(self) -> int:
        """Return the load of the model's endpoint, as the viewer's router sees it."""
        ((_, offer),) = self.viewer.models.offers()
        return offer.in_flight

    def _read(self, path: str, take: Callable[[str], object]) -> None:
        async def read() -> None:
            headers = {"Authorization": f"Bearer {self.viewer.token}"}
            client = httpx.AsyncClient(headers=headers, trust_env=False, timeout=None, verify=False)
            async with client, client.stream("GET", f"http://{self.viewer.ready['http']}{path}") as response:
                async for line in response.aiter_lines():
                    take(line)

        self.spawn(read())


@asynccontextmanager
async def live_mesh(folder: Path, **settings: Any) -> AsyncIterator[LiveMesh]:
    nodes, app, responses = Nodes(), meshnode.App(), asyncio.Semaphore(0)
    app.program("gated")(lambda state=None: gated)

    async def respond(request: Any, write: Any) -> None:
        await responses.acquire()
        await completion("hello")(request, write)

    async with AsyncExitStack() as stack:
        stub = await stack.enter_async_context(Stub(respond))
        stack.push_async_callback(nodes.close)
        stack.callback(_rows.release, 100)
        while _rows.acquire(blocking=False):
            pass
        await nodes.start("worker", app=app, workers=1, http=True, models={"m": {"base": stub.base}}, **settings)
        await nodes.start("viewer", http=True, **settings)
        await nodes.start("other", **settings)
        for name, node in nodes.running.items():
            node.detached.store.url = f"sqlite:///{folder / name}.db"
        await until(lambda: all(len(one.members()) == 3 and one.models.offers() for one in nodes.running.values()))
        yield LiveMesh(nodes, responses, stack)
