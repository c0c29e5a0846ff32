"""Concurrency limit tuning against an HTTP model server."""

from __future__ import annotations

import asyncio
import time

import pytest

import meshnode
from meshnode.node.controllers import concurrency_limit
from meshnode.node.controllers.concurrency_limit import ConcurrencyController, fact
from meshnode.node.controllers.proposals import Proposal
from tests.meshnode.models.stub import Stub, slow
from tests.support.internals import components_of


async def test_limit_grows_when_the_server_has_capacity(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(concurrency_limit, "MEASURE_S", 0.05)
    original = ConcurrencyController.answered

    def without_local_delays(self: ConcurrencyController, concurrent: float, took_s: float, *rest: float) -> None:
        original(self, concurrent, min(took_s, 0.02), *rest)  # a stall here would look like a saturated server

    monkeypatch.setattr(ConcurrencyController, "answered", without_local_delays)
    async with Stub(slow("hello", 0.02)) as stub:
        small = {"base": stub.base, "parallel": 2}
        config = meshnode.Config(port=0, http=False, models={"small": small}, controllers={"limits": {"mode": "act"}})
        async with meshnode.Node(config) as node:
            controllers = components_of(node).controllers

            async def send_requests() -> None:
                while True:
                    await node.models.chat("small", "hi")

            callers = [asyncio.ensure_future(send_requests()) for _ in range(16)]
            async with asyncio.timeout(60):
                while (parameter := controllers.engine.describe()[0])["value"] < 6:
                    await asyncio.sleep(0.05)
                    controllers.engine.step(controllers.facts(), time.time())
            assert (parameter["knob"], parameter["configured"], parameter["max"]) == ("limits small", 2, 8)
            assert stub.most_in_flight > 2
            for task in callers:
                task.cancel()
            await asyncio.wait(callers)


def test_unapplied_step_is_proposed_again() -> None:
    control, facts = ConcurrencyController("small"), {fact("small", "answers"): 10.0, fact("small", "waiting"): 5.0}
    for _ in range(20):
        control.answered(4, 1.0, 10, 100.0)
    first = control.observe(facts, 4, 100.0)
    assert isinstance(first, Proposal)
    assert control.observe(facts, 4, 110.0) == first
    assert control.observe({}, 4, 120.0) is None, "nobody asks it"
