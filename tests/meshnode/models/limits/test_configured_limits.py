"""How limits from the configuration reach the ledger and the log."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from consensus.machines.ledger import NANO, NONE, Rules
from meshnode.core.config.node import Config
from meshnode.errors import ConfigError
from meshnode.models.limits.accounts import format_limits
from meshnode.models.limits.service import LimitService
from meshnode.node import Node
from tests.support.model_mesh import mesh

DAILY = Rules(requests=20, money=5 * NANO, per="day")


@pytest.fixture
async def limits() -> AsyncIterator[LimitService]:
    async with mesh({}) as (node,):
        await node.mesh.state.synced()
        await node.models.limits.rules([])
        yield node.models.limits


def test_limits_are_formatted_in_dollars() -> None:
    assert (format_limits(DAILY), format_limits(NONE)) == ("20 a minute, 5.00 USD a day", "none")


async def test_concurrent_requests_audit_each_limit_once(limits: LimitService) -> None:
    accounts = ["model m", "user alice"]
    for account in accounts:
        limits.configured.add(account, DAILY, False)
    with capture_logs() as records:
        await asyncio.gather(*(limits.rules(order) for order in (accounts, accounts, accounts[::-1])))
    audited = [record for record in records if record["event"] == "audit"]
    assert sorted((one["target"], one["budget_usd"], one["budget_per"]) for one in audited) == [
        ("model m", 5, "day"),
        ("user alice", 5, "day"),
    ]


async def test_limit_that_changes_during_its_commit_is_not_lost(limits: LimitService) -> None:
    limits.configured.add("model m", DAILY, False)
    request = asyncio.ensure_future(limits.rules(["model m"]))
    await asyncio.sleep(0)
    limits.configured.add("model m", Rules(requests=3), True)
    assert await request == [("model m", Rules(requests=3))]


async def test_failed_reload_changes_no_limit(tmp_path: Path) -> None:
    file, model = tmp_path / "models.toml", '[models.m]\nbase = "http://127.0.0.1:1/v1"\n'
    file.write_text(f"{model}requests_per_minute = 20\n")
    async with Node(Config(port=0, http=False, models_file=file, gossip_profile="local")) as node:
        await node.mesh.state.synced()
        file.write_text(f'{model}[models.broken]\napi = "unknown"\nbase = "http://127.0.0.1:1/v1"\n')
        with pytest.raises(ConfigError, match="no such provider"):
            await node.models.reload()
        assert await node.models.limits.rules(["model m"]) == [("model m", Rules(requests=20))]
