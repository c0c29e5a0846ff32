"""How limits from the configuration reach the ledger and the log."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest
from structlog.testing import capture_logs

from consensus.machines.ledger import NANO, NONE, Rules
from meshnode.models.limits.accounts import format_limits
from meshnode.models.limits.service import LimitService
from tests.meshnode.models.test_mesh import mesh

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
        limits.configure(account, DAILY, False)
    with capture_logs() as records:
        await asyncio.gather(*(limits.rules(order) for order in (accounts, accounts, accounts[::-1])))
    audited = [record for record in records if record["event"] == "audit"]
    assert sorted((one["target"], one["budget_usd"], one["budget_per"]) for one in audited) == [
        ("model m", 5, "day"),
        ("user alice", 5, "day"),
    ]


async def test_limit_that_changes_during_its_commit_is_not_lost(limits: LimitService) -> None:
    limits.configure("model m", DAILY, False)
    request = asyncio.ensure_future(limits.rules(["model m"]))
    await asyncio.sleep(0)
    limits.configure("model m", Rules(requests=3), True)
    assert await request == [("model m", Rules(requests=3))]
