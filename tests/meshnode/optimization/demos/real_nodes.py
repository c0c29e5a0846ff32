"""Starts real nodes with the program of `app`."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import meshnode
from meshnode.programs.app import load_app
from tests.meshnode.nodes import Nodes
from tests.support.waiting import until

DEADLINE_S = 120.0  # reached on failure only


def programs_are_known(node: meshnode.Node, count: int) -> bool:
    return sum("color" in one.programs and one.slots > 0 for one in node.members()) == count


async def start(nodes: Nodes, count: int, folder: Path | None = None, **settings) -> list[meshnode.Node]:
    for number in range(1, count + 1):
        data_dir = folder / f"n{number}" if folder is not None else None
        app = load_app("tests.meshnode.optimization.demos.app:app")
        await nodes.start(f"n{number}", data_dir=data_dir, app=app, workers=1, **settings)
    started = list(nodes.running.values())
    for node in started:
        await until(partial(programs_are_known, node, count), f"{count} nodes with the program at {node.name}")
    return started
