"""Reports on stderr why a request is waiting, until its response starts."""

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

FIRST_S = 1.5  # most responses start sooner
NEXT_S = 2.0

T = TypeVar("T")


def told_while_waiting(node: LocalNode, model: str, events: Iterator[T]) -> Iterator[T]:
    """Yield the events, reporting wait reasons until the first one arrives."""
    begun = Event()
    Thread(target=_tell, args=(node, model, begun), name="waiting", daemon=True).start()
    try:
        for event in events:
            begun.set()
            yield event
    finally:
        begun.set()


def _tell(node: LocalNode, model: str, begun: Event) -> None:
    """Poll the node and print each wait reason once."""
    told = set()
    pause_s = FIRST_S
    while not begun.wait(pause_s):
        pause_s = NEXT_S
        try:
            found = get(node, f"/models/limits?model={quote(model, safe='')}")
        except MeshError:
            return  # the request itself will report the error
        if "refused" not in found:
            return  # an older node does not filter by model
        reasons = {why: f"waiting: {why}{rest(again_s)}" for why, again_s in found["refused"].items()}
        reasons |= {why: f"waiting for {why}" for why in found["waiting"]}
        for why, line in reasons.items():
            if why not in told and not begun.is_set():
                told.add(why)
                say(line)
