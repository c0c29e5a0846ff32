"""Follows the unfinished detached runs for a dashboard. A run's end is reported too, and triggers a refresh."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import aclosing, suppress

from consensus.machines.runs import ACTIVE, UNFINISHED
from meshnode.detached.api import RunHandle, RunStatus
from meshnode.detached.live_status import on_record_change
from meshnode.errors import MeshError
from meshnode.server.node_protocol import ServedNode

MAX_RUNS = 50


async def follow_detached_runs(node: ServedNode, show: Callable[[list[RunStatus]], None]) -> None:
    """Call `show` with the statuses, newest first, whenever one changes, until cancelled."""
    tasks: dict[str, asyncio.Task[None]] = {}
    statuses: dict[str, RunStatus] = {}
    changed = asyncio.Event()

    def show_all() -> None:
        show(sorted(statuses.values(), key=lambda one: one.created, reverse=True))

    async def follow(run: RunHandle) -> None:
        with suppress(MeshError):  # its record was removed
            async with aclosing(run.updates()) as updates:
                async for statuses[run.id] in updates:
                    show_all()

    try:
        with on_record_change(node.mesh, None, changed.set):
            while True:
                changed.clear()
                records = [
                    one
                    for one in node.mesh.state.machine.runs
                    if one.status in UNFINISHED or (one.run_id in tasks and one.status != "deleted")
                ]
                records.sort(key=lambda one: (one.status in ACTIVE, one.status in UNFINISHED))
                shown = {one.run_id: one for one in records[-MAX_RUNS:]}
                for run_id in tasks.keys() - shown.keys():
                    tasks.pop(run_id).cancel()
                    statuses.pop(run_id, None)
                for run_id in shown.keys() - tasks.keys():
                    tasks[run_id] = asyncio.create_task(follow(node.detached.handle_of(shown[run_id])))
                show_all()
                await changed.wait()
    finally:
        for task in tasks.values():
            task.cancel()
        await asyncio.gather(*tasks.values(), return_exceptions=True)
