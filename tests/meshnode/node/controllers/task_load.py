"""Shows a node's controllers a load of tasks."""

from __future__ import annotations

import time

import meshnode
from meshnode.node.controllers.worker_count import BUSY, THREADS, WAITING
from tests.support.internals import components_of


def crowd(node: meshnode.Node, busy: int) -> None:
    """Step the controllers twice with the given task count."""
    engine = components_of(node).controllers.engine
    now_s = engine._stepped_at or time.time()
    for seconds in (0.0, 5.0):
        engine.step({BUSY: busy, THREADS: 2, WAITING: busy - 2}, now_s + seconds)
