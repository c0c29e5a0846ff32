"""Worker autoscaling on a real node, and its operator API."""

from __future__ import annotations

from typing import Any

import httpx

import meshnode
from tests.meshnode.node.controllers.task_load import crowd
from tests.support.waiting import TURNS_S, until


class Page:
    """The node's HTTP side."""

    def __init__(self, node: meshnode.Node) -> None:
        self._node = node

    async def advice(self) -> dict[str, Any]:
        (one,) = await self._ask("GET")
        return one

    async def post(self, **body: Any) -> Any:
        return await self._ask("POST", json=body)

    async def _ask(self, method: str, **more: Any) -> Any:
        headers = {"authorization": f"Bearer {self._node.token}"}
        async with httpx.AsyncClient(headers=headers, timeout=TURNS_S) as client:
            return (await client.request(method, f"http://{self._node.ready['http']}/advice", **more)).json()


def processes(node: meshnode.Node) -> int:
    return len(node.health()["workers"]["workers"])


async def test_workers_scale_up_and_undo_scales_down(node: meshnode.Node) -> None:
    page = Page(node)
    assert (await page.advice())["decisions"] == []
    crowd(node, busy=20)
    await until(lambda: node.mesh.me.slots == 4)
    await until(lambda: processes(node) == 2)
    advice = await page.advice()
    (decision,) = advice["decisions"]
    assert (decision["before"], decision["after"], decision["state"]) == (1, 2, "measured")
    assert decision["reason"] == "20 tasks are running or queued, and capacity is 2"
    assert advice["knobs"][0]["value"] == 2
    undone = await page.post(undo="1")
    assert (undone["node"], undone["state"], undone["outcome"]) == ("node-1", "undone", "undone by an operator")
    await until(lambda: processes(node) == 1)
    assert node.mesh.me.slots == 2
    async with httpx.AsyncClient(headers={"Authorization": f"Bearer {node.token}"}, timeout=TURNS_S) as client:
        metrics = (await client.get(f"http://{node.ready['http']}/metrics")).text
    assert 'meshnode_controller_decisions_total{kind="workers",state="undone"} 1.0' in metrics


async def test_bounds_change_at_run_time(node: meshnode.Node) -> None:
    page = Page(node)
    assert await page.post(allow="workers", mode="advise") == {"nodes": ["node-1"]}
    crowd(node, busy=20)
    (decision,) = (await page.advice())["decisions"]
    assert (decision["state"], processes(node)) == ("advised", 1)
    assert (await page.post(take="node-1:1"))["state"] == "measured"
    await until(lambda: processes(node) == 2)


async def test_invalid_requests_are_rejected() -> None:
    wrong: tuple[tuple[dict[str, Any], str], ...] = (
        ({}, "specify an action: undo, take or allow"),
        ({"undo": "7"}, "there is no decision 7; see `meshnode advice`"),
        ({"undo": "node-9:1"}, "there is no decision node-9:1"),
        ({"undo": "last"}, "'last' is not a decision id; use NUMBER or NODE:NUMBER"),
        ({"allow": "worker", "mode": "act"}, "there is no controller 'worker'; did you mean 'workers'?"),
        ({"allow": "workers", "mode": "on"}, "controllers.workers.mode: one of off, advise, act, got 'on'"),
        ({"allow": "workers", "min": 9}, "controllers.workers: min 9 is above max 3"),
        ({"allow": "workers", "max": 0}, "controllers.workers.max: expected an integer, at least 1, got 0"),
        ({"allow": "models", "max": 2}, "controllers.models has no min and max"),
        ({"allow": "workers", "node": "node-9"}, "no live node is named 'node-9'"),
        ({"please": 1}, "unknown field `please`"),
    )
    async with meshnode.Node(meshnode.Config(name="node-1", port=0, controllers={"workers": {"max": 3}})) as node:
        for body, rule in wrong:
            assert rule in (await Page(node).post(**body))["error"]["message"]
