"""Consensus and storage in /health, and when a node is ready."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

import httpx
import pytest

from meshnode import Config, Node
from meshnode.programs.app import load_app
from meshnode.server.health import SLOW_SYNC_S, state_health
from tests.meshnode.models.stub import Stub, chat_handler
from tests.support.ports import free_base

DISK = {"sync": {"max_s": 0.01}, "sync_age_s": 0.0, "failed": None}


def test_node_with_a_leader_and_working_disk_is_healthy() -> None:
    health = state_health({"leader": "aa", "term": 3, "log": DISK})
    assert health["consensus"] == {"status": "ok", "leader": "aa", "term": 3}
    assert health["storage"]["status"] == "ok"


def test_no_leader_is_degraded() -> None:
    assert state_health({"leader": None, "term": 3, "log": DISK})["consensus"]["status"] == "degraded"


def test_lost_log_is_reported_by_the_node_and_the_leader() -> None:
    ours = state_health({"leader": "aa", "term": 3, "log": {**DISK, "has_forgotten": True, "repaired": "x.wal: cut"}})
    assert ours["consensus"]["status"] == "degraded"
    assert "cannot vote" in ours["consensus"]["problem"]
    assert ours["storage"]["repaired"] == "x.wal: cut"
    leaders = state_health({"leader": "aa", "term": 3, "log": {**DISK, "lost_logs": {"bb": 1.0}}})
    assert (leaders["consensus"]["status"], leaders["consensus"]["lost_logs"]) == ("ok", {"bb": 1.0})
    assert leaders["consensus"]["note"] == "voters that had lost their logs: bb"


@pytest.mark.parametrize(
    ("change", "status"),
    [
        ({"failed": "No space left on device"}, "failed"),
        ({"sync_age_s": SLOW_SYNC_S + 1}, "degraded"),
        ({"sync": {"max_s": 0.9, "recent_s": 0.8}}, "degraded"),
        ({"sync": {"max_s": 0.9, "recent_s": 0.01}}, "ok"),
    ],
)
def test_failed_or_slow_disk_is_reported(change: dict[str, Any], status: str) -> None:
    assert state_health({"leader": "aa", "log": {**DISK, **change}})["storage"]["status"] == status


@pytest.mark.parametrize("log", [None, {}, {"proposals_committed": 1}])
def test_storage_is_off_without_a_disk(log: Any) -> None:
    assert state_health({"leader": "aa", "log": log})["storage"] == {"status": "off"}


async def test_health_and_metrics_report_priced_model_usage() -> None:
    async with Stub(chat_handler("hel", "lo")) as stub:
        models = {"small": {"base": stub.base, "price_input": 1.0, "price_output": 2.0}}
        config = Config(port=0, models=models, workers=1, gossip_profile="local")
        async with Node(config, app=load_app("tests.meshnode.models.programs:app")) as node:
            await node.evaluate("waits", [{"question": "Hi", "answer": "hello"}], metric="exact")
            headers = {"Authorization": f"Bearer {node.token}"}
            async with httpx.AsyncClient(
                base_url=f"http://{node.ready['http']}", headers=headers, timeout=30
            ) as client:
                (model_status,) = (
                    (await client.get("/health")).raise_for_status().json()["components"]["model"]["models"]
                )
                assert (model_status["model"], model_status["answered"]) == ("small", 2)
                assert model_status["cost_usd"] == pytest.approx(
                    (model_status["prompt_tokens"] + 2 * model_status["completion_tokens"]) / 1e6
                )
                assert 'meshnode_lm_requests_total{model="small"' in (await client.get("/metrics")).text


async def test_joining_node_is_live_before_it_is_ready() -> None:
    base, seed_base = free_base(), free_base()
    quick: dict[str, Any] = {"gossip_profile": "local", "leave_timeout_s": 0.5}
    joiner = Node(Config(port=base, seeds=[f"127.0.0.1:{seed_base}"], join_timeout_s=120, **quick))
    starting = asyncio.ensure_future(joiner.start())
    async with httpx.AsyncClient(base_url=f"http://127.0.0.1:{base + 5}", timeout=30, verify=False) as client:
        try:
            await wait_for_status(client, "/healthz", 200)
            waiting = await wait_for_status(client, "/readyz", 503)
            assert "joining" in waiting
            assert not starting.done()
            async with Node(Config(port=seed_base, **quick)):
                await wait_for_status(client, "/readyz", 200)
                await joiner.leave()
                assert "leaving" in await wait_for_status(client, "/readyz", 503)
        finally:
            starting.cancel()
            await asyncio.wait([starting])
            await joiner.stop()


async def wait_for_status(client: httpx.AsyncClient, path: str, status: int) -> str:
    """Poll until the path returns this status, and return the body."""
    async with asyncio.timeout(60):
        while True:
            with contextlib.suppress(httpx.TransportError):
                response = await client.get(path)
                if response.status_code == status:
                    return response.text
            await asyncio.sleep(0.02)
