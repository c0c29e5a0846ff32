"""Limited requests while the mesh has no quorum."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from meshnode.errors import NoLeader
from meshnode.models.limits import configured_limits, service
from tests.meshnode.models.limits.numbered_calls import call
from tests.meshnode.models.stub import Stub, completion
from tests.meshnode.nodes import Nodes
from tests.support.waiting import until


@pytest.mark.parametrize(
    "limit",
    [{"requests_per_minute": 500}, {"budget_usd": 1, "price_input": 1, "price_output": 1}],
    ids=["rate", "budget"],
)
async def test_requests_fail_with_the_missing_voter_and_recover(
    limit: dict[str, int], nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "PROPOSE_S", 0.5)
    monkeypatch.setattr(configured_limits, "BARRIER_S", 0.5)
    monkeypatch.setattr(service, "NO_LEADER_S", 0.9)
    async with Stub(completion("hello")) as stub:
        await nodes.start("server", data_dir=tmp_path)
        box = await nodes.start("box", models={"gpt": {"base": stub.base, **limit}})
        await until(
            lambda: box.models.limits.ledger.rules("model gpt") and not box.models.limits.configured.pending,
            "the limit",
        )
        await nodes.crash("server")
        await until(lambda: "problem" in box.health()["consensus"], "the diagnosis")
        for error in await asyncio.gather(*(box.models.ask(call(n)) for n in range(3)), return_exceptions=True):
            assert isinstance(error, NoLeader)
            assert "0 of 1 voter is up; waiting for server" in str(error)
        assert not stub.asked
        assert not box.models.limits.waiting()
        await nodes.start("server", data_dir=tmp_path)
        monkeypatch.undo()
        await until(lambda: box.variables.freshness == "current", "the leader")
        assert (await box.models.ask(call())).status == 200
