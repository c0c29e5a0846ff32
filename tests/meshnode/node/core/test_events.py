"""Accepted events reach every listener, however slow."""

from __future__ import annotations

import asyncio
import threading

import pytest
from structlog.testing import capture_logs

import meshnode
from meshnode.node.blocking import events as blocking_events
from meshnode.node.core import events
from tests.meshnode.nodes import Nodes
from tests.support.waiting import until, wait_until


async def test_a_burst_reaches_slow_async_listeners_and_blocks_no_query(nodes: Nodes) -> None:
    members = [await nodes.start(name) for name in "ab"]
    await until(lambda: all(len(one.members()) == 2 for one in members))
    started, stored, may_finish = [], [], asyncio.Event()

    async def store(page, context):
        started.append(page)
        await may_finish.wait()
        stored.append((context.node.name, page))

    for node in members:
        node.events.on_event("page", store)
        node.events.on_query("ready", lambda *_: asyncio.sleep(0, True))
    for page in range(200):
        members[0].events.send("page", page)
    await until(lambda: len(started) == 400, "every listener to start")
    assert list((await members[0].events.query("ready", timeout_s=60)).values()) == [True, True]
    may_finish.set()
    await until(lambda: len(stored) == 400)
    assert sorted(stored) == [(name, page) for name in "ab" for page in range(200)]


async def test_a_failing_or_full_listener_is_logged_and_affects_no_other(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(events, "MAX_BACKLOG", 2)
    node, stuck, received = await nodes.start("a"), [], []

    async def fail(*_):
        raise SystemExit

    async def hang(number, _):
        try:
            await asyncio.Event().wait()
        finally:
            stuck.append(number)

    for listener in (lambda *_: 1 / 0, fail, hang, lambda number, _: asyncio.sleep(0, received.append(number))):
        node.events.on_event("e", listener)
    with capture_logs() as logs:
        for number in range(3):
            node.events.send("e", number)
            await until(lambda number=number: sum(one["log_level"] == "error" for one in logs) == 2 * (number + 1))
    assert received == [0, 1, 2]
    assert [one["backlog"] for one in logs if "backlog" in one] == [2]
    await node.stop()
    assert sorted(stuck) == [0, 1]


def test_a_blocking_listener_gets_events_up_to_its_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blocking_events, "MAX_BACKLOG", 100)
    received, may_finish = [], threading.Event()
    with meshnode.connect(seeds=()) as mesh, capture_logs() as logs:
        mesh.events.on_event("e", lambda number, _: (received.append(number), may_finish.wait()))
        mesh.events.send("e", 0)
        wait_until(lambda: received, "the listener to block")
        for number in range(1, 102):
            mesh.events.send("e", number)
        may_finish.set()
        wait_until(lambda: received == list(range(101)), "the backlog")
    assert [one["backlog"] for one in logs if "backlog" in one] == [100]
