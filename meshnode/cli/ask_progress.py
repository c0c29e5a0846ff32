"""Says on stderr what a question waits for, until its answer begins."""

from __future__ import annotations

from collections.abc import Iterator
from threading import Event, Thread
from typing import TypeVar
from urllib.parse import quote

from meshnode.cli.http_client import get
from meshnode.cli.output import say
from meshnode.core.host.node_registry import LocalNode
from meshnode.errors import MeshError
from meshnode.models.error_messages import rest

FIRST_S = 1.5  # most answers have begun by then
NEXT_S = 2.0

T = TypeVar("T")


def told_while_waiting(node: LocalNode, model: str, events: Iterator[T]) -> Iterator[T]:
    """The same events."""
    begun = Event()
    Thread(target=_tell, args=(node, model, begun), name="waiting", daemon=True).start()
    try:
        for event in events:
            begun.set()
            yield event
    finally:
        begun.set()


def _tell(node: LocalNode, model: str, begun: Event) -> None:
    """Each reason once."""
    told = set()
    pause_s = FIRST_S
    while not begun.wait(pause_s):
        pause_s = NEXT_S
        try:
            found = get(node, f"/models/limits?model={quote(model, safe='')}")
        except MeshError:
            return  # the question's own error says so
        if "refused" not in found:
            return  # an older node: it tells of all models
        reasons = {why: f"waiting: {why}{rest(again_s)}" for why, again_s in found["refused"].items()}
        reasons |= {why: f"waiting for {why}" for why in found["waiting"]}
        for why, line in reasons.items():
            if why not in told and not begun.is_set():
                told.add(why)
                say(line)
