"""Diagnostics for hung tests: task stacks and internal node state."""

from __future__ import annotations

import asyncio
import reprlib
from collections.abc import Iterable, Iterator
from typing import Any

from channels.spec import CHANNELS
from meshnode import Node

#: Replication components that can block reads or writes.
WAITING = ("_submission", "_barriers", "_feed", "_following", "_supervisor", "_replica")

_short = reprlib.Repr()
_short.maxother = _short.maxstring = 300
_short.maxdict = _short.maxlist = _short.maxset = _short.maxdeque = 12


def tasks() -> str:
    """Format the stack of every task in this loop, innermost frame last."""
    return "\n".join(f"{task.get_name()}\n{''.join(_lines(task.get_coro()))}" for task in asyncio.all_tasks())


def inside(nodes: Iterable[Node]) -> str:
    """Format the nodes' links and pending calls, reads and writes."""
    return "\n".join(line for node in nodes for line in (f"== {node.name}, {node.phase}", *_inside(node)))


def _lines(awaited: Any) -> Iterator[str]:
    while awaited is not None:
        for kind in ("cr", "gi", "ag"):
            frame = getattr(awaited, f"{kind}_frame", None)
            if frame is not None:
                yield f"    {frame.f_code.co_filename}:{frame.f_lineno} {frame.f_code.co_qualname}\n"
                awaited = getattr(awaited, "gi_yieldfrom" if kind == "gi" else f"{kind}_await")
                break
        else:
            yield f"    {_short.repr(awaited)}\n"
            return


def _inside(node: Node) -> Iterator[str]:
    parts = node._parts
    if parts is None:
        yield "not initialized yet"
        return
    replication = parts.replication
    yield f"members: {[(member.name, member.state) for member in node.members()]}"
    yield f"state: {replication.status()}"
    yield from (_describe(name, getattr(replication, name)) for name in WAITING)
    for spec in CHANNELS:
        channel = parts.channels[spec.name]
        yield f"{spec.name}: {channel.statistics()}"
        yield _describe(spec.name, getattr(channel, "_asked", None))


def _describe(name: str, part: Any) -> str:
    """Format a component's attributes, omitting callbacks."""
    slots = getattr(part, "__dict__", None) or {"": part}
    return f"{name}: " + ", ".join(f"{key}={_short.repr(value)}" for key, value in slots.items() if not callable(value))
