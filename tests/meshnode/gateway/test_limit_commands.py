"""`meshnode models limit` and `spend` against a running node."""

from __future__ import annotations

import os
from pathlib import Path

import httpx
import pytest

from consensus.machines.ledger import NANO, Rules
from meshnode import Config, Node
from meshnode.core.host.node_registry import registered
from meshnode.errors import InvalidInput
from meshnode.models.routing.advertisements import Offer
from meshnode.server.routes.limits import reject_model_group
from tests.meshnode.cli.command import CommandLine
from tests.meshnode.gateway.conftest import Served
from tests.support.internals import node_behind, run_on
from tests.support.waiting import until


async def test_set_list_and_remove_a_limit(meshnode: CommandLine, served: Served) -> None:
    done = await meshnode.run("models", "limit", "small", "--requests-per-minute", "500", "--budget", "50/day")
    assert "from now on: 500 requests a minute, 50.00 USD a day" in done.err + done.out
    rejected = await meshnode.run("ask", "small", "Hi")
    assert "the price of small is unknown" in rejected.error
    assert "500 requests a minute, 50.00 USD a day" in (await meshnode.run("models", "limit")).out
    await meshnode.run("models", "limit", "small", "--end")
    assert "no node offers a model 'smal'" in (await meshnode.run("models", "limit", "smal", "--budget", "5")).err
    await meshnode.run("models", "limit", "smal", "--end")
    assert (await meshnode.run("models", "limit", "--json")).json == {"limits": [], "waiting": {}}
    assert (await meshnode.run("ask", "small", "Hi")).code == 0

    for wrong, rule in (
        (("--requests-per-minute", "0"), "an integer above 0, got 0"),
        (("--budget", "5 EUR"), "give dollars and an optional period"),
        ((), "specify a limit"),
    ):
        assert rule in (await meshnode.run("models", "limit", "small", *wrong)).error


async def test_removing_a_limit_restores_the_configured_budget(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    command_line, file = CommandLine(tmp_path), tmp_path / "models.toml"
    monkeypatch.setenv("MESHNODE_RUNTIME_DIR", command_line.environment["MESHNODE_RUNTIME_DIR"])
    m = '[models.m]\nbase = "http://127.0.0.1:9/v1"\nprice_input = 1\nprice_output = 2\n'
    file.write_text(f"{m}budget_usd = 5\n")

    async def output_of(*arguments: str) -> str:
        return (await command_line.run("models", *arguments)).err.strip()

    async with Node(Config(port=0, models_file=file)) as node:
        await until(lambda: node.models.limits.ledger.rules("model m") == Rules(money=5 * NANO))
        with registered({**node.ready, "pid": os.getpid()}, node.token, node.model_key):
            limited = await output_of("limit", "m", "--requests-per-minute", "500", "--budget", "9")
            warning, summary = limited.splitlines()
            assert warning.startswith("warning: no voter has a --data-dir")
            assert summary == "from now on: 500 requests a minute, 9.00 USD"
            assert await output_of("limit", "m", "--end") == "from now on: 5.00 USD, as it is configured"
            assert "5.00 USD" in (await command_line.run("models", "limit")).out
            file.write_text(m)
            assert await output_of("reload") == "changed: m"
            await until(lambda: node.models.limits.ledger.rules("model m") is None)


async def test_small_budget_is_not_rounded(meshnode: CommandLine) -> None:
    done = await meshnode.run("models", "limit", "small", "--budget", "0.002/day")
    assert "from now on: 0.002 USD a day" in done.err + done.out
    assert "0.002 USD a day" in (await meshnode.run("models", "limit")).out
    await meshnode.run("models", "limit", "small", "--end")


def test_model_group_cannot_be_limited() -> None:
    offers = [Offer("best", 1, chooses=True), Offer("small", 1)]
    reject_model_group("small", offers)
    with pytest.raises(InvalidInput, match="best is a model group"):
        reject_model_group("best", offers)


async def test_learned_limit_is_marked(meshnode: CommandLine, served: Served) -> None:
    limits = node_behind(served.mesh).models.limits
    run_on(served.mesh, limits.set("model small", Rules(requests=90), "server"))
    (small,) = (await meshnode.run("models", "limit", "--json")).json["limits"]
    assert (small["requests_per_minute"], small["learned"]) == (90, True)
    await meshnode.run("models", "limit", "small", "--requests-per-minute", "50")
    (small,) = (await meshnode.run("models", "limit", "--json")).json["limits"]
    assert small["requests_per_minute"] == 50
    assert "learned" not in small
    await meshnode.run("models", "limit", "small", "--end")


async def test_spend_report(meshnode: CommandLine, served: Served) -> None:
    await meshnode.run("ask", "small", "Hi")
    (small,) = [one for one in (await meshnode.run("spend", "--json")).json if one["model"] == "small"]
    assert small["calls"] == small["unpriced_calls"] > 0
    assert small["prompt_tokens"] > 0
    assert "small" in (await meshnode.run("spend", "--since", "1h")).out
    assert "is not a date or duration" in (await meshnode.run("spend", "--since", "soon")).err


async def test_unknown_field_is_rejected(served: Served) -> None:
    node = node_behind(served.mesh)
    async with httpx.AsyncClient(
        base_url=f"http://{node.ready['http']}", headers={"authorization": f"Bearer {node.token}"}, timeout=60
    ) as client:
        rejected = await client.post("/models/limits", json={"model": "small", "tokens": 500, "request": 3})
        assert (rejected.status_code, "did you mean 'requests'?" in rejected.text) == (400, True)
        set_up = await client.post("/models/limits", json={"model": "small", "requests_per_minute": 500})
        assert set_up.json()["requests_per_minute"] == 500
        await client.post("/models/limits", json={"model": "small", "end": True})
