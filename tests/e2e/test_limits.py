"""Mesh-wide rate limits and budgets survive killed nodes, as measured by the model server."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from typing import Any

import httpx
import pytest

from tests.e2e.conftest import Cluster, RunningNode, get
from tests.meshnode.models.stub import Stub, completion
from tests.support.waiting import wait_until

NODES = 3
LIMIT = 20
CALLS = 60  # from all nodes at once


@pytest.mark.slow
async def test_a_limit_holds_while_its_leader_is_killed(cluster: Cluster, tmp_path: Path) -> None:
    arrived: list[float] = []

    async def count(request: Any, write: Any) -> None:
        arrived.append(time.monotonic())
        await completion("hello")(request, write)

    async with Stub(count) as stub:
        models = tmp_path / "models.toml"
        models.write_text(f'[models.gpt]\nbase = "{stub.base}"\nrequests_per_minute = {LIMIT}\n')
        nodes = await asyncio.to_thread(cluster.start_many, NODES, "--models", str(models))
        key = (await asyncio.to_thread(cluster.json, "models", "env", "--node", "node-1"))["OPENAI_API_KEY"]

        async def send_request(client: httpx.AsyncClient, node: RunningNode, number: int) -> bool:
            body = {"model": "gpt", "messages": [{"role": "user", "content": str(number)}]}
            try:
                response = await client.post(f"http://{node.http}/v1/chat/completions", json=body)
            except httpx.HTTPError:
                return False  # it was killed
            return response.status_code == 200

        headers = {"authorization": f"Bearer {key}"}
        async with httpx.AsyncClient(headers=headers, timeout=None, limits=httpx.Limits()) as client:
            started = time.monotonic()
            calls = [asyncio.ensure_future(send_request(client, nodes[n % NODES], n)) for n in range(CALLS)]
            # The lower bound comes first, because quota leased to the killed node is lost for a minute.
            await asyncio.to_thread(wait_until, lambda: len(arrived) >= LIMIT // 2, "half of the limit to be used")
            killed = await asyncio.to_thread(cluster.leader, *nodes)
            await asyncio.to_thread(killed.kill)
            successor = await asyncio.to_thread(cluster.leader, *(node for node in nodes if node is not killed))

            def all_wait_or_are_done() -> bool:
                waiting = sum(get(successor.http, "/models/limits?model=gpt")["waiting"].values())
                return waiting + sum(one.done() for one in calls) >= CALLS

            await asyncio.to_thread(wait_until, all_wait_or_are_done, "all others to wait for the limit")
            assert sum(at < started + 60 for at in arrived) <= LIMIT
            for one in calls:
                one.cancel()
            await asyncio.gather(*calls, return_exceptions=True)


@pytest.mark.slow
async def test_killed_node_recovers_its_budget_lease(cluster: Cluster, tmp_path: Path) -> None:
    hangs = asyncio.Event()

    async def hang(_: Any, __: Any) -> None:
        hangs.set()
        await asyncio.Event().wait()

    async with Stub(completion("hello")) as stub:  # 9 tokens in, 2 out
        models = tmp_path / "models.toml"
        models.write_text(
            f'[models.gpt]\nbase = "{stub.base}"\nprice_input = 1\nprice_output = 10\nbudget_usd = 8\nparallel = 2\n'
        )
        arguments = ("--models", str(models), "--data-dir", str(tmp_path / "data"))
        node = await asyncio.to_thread(cluster.start, "node-1", app=None, arguments=arguments)
        key = (await asyncio.to_thread(cluster.json, "models", "env"))["OPENAI_API_KEY"]
        body = {"model": "gpt", "messages": [{"role": "user", "content": "hi"}], "max_tokens": 1000}
        async with httpx.AsyncClient(headers={"authorization": f"Bearer {key}"}, timeout=None) as client:
            for _ in range(3):
                response = await client.post(f"http://{node.http}/v1/chat/completions", json=body)
                assert response.status_code == 200
            stub.answer_by(hang)
            in_flight = asyncio.ensure_future(client.post(f"http://{node.http}/v1/chat/completions", json=body))
            await hangs.wait()
            await asyncio.to_thread(node.kill)
            await asyncio.gather(in_flight, return_exceptions=True)
        again = await asyncio.to_thread(cluster.start, "node-1", app=None, arguments=arguments)

        def spent() -> float:
            (limit,) = get(again.http, "/models/limits")["limits"]
            return float(limit["spent_usd"])

        # Three responses at $0.000029 each, plus 1,000 tokens reserved for the request in flight.
        await asyncio.to_thread(wait_until, lambda: spent() >= 0.010087, "the node to report its spending")
        assert spent() < 0.02
