"""The current code continues a release's detached runs, and honors its API keys and promotions."""

import json
import shutil
from contextlib import asynccontextmanager

import msgspec
import psycopg
import pytest

import meshnode
from meshnode.models.embedded.server import running
from tests.compatibility.app import app
from tests.compatibility.releases import HERE, RELEASES
from tests.compatibility.team_store import TEXTS, TRIALS, config_for, request

pytestmark = [pytest.mark.parametrize("release", RELEASES[RELEASES.index("093d67c") :]), pytest.mark.sweep]

#: The fields of a run's status that do not depend on the node that reports it.
RECORDED = ("run", "kind", "program", "metric", "status", "created", "by", "total", "budget")


@pytest.fixture
def team(release, backend, request, tmp_path, monkeypatch):
    """A copy of the release's files, with its run store as the default one."""
    folder = shutil.copytree(HERE / "stored" / release / f"team-{backend}", tmp_path / "team")
    (folder / "data" / "identity.key").chmod(0o600)  # which git does not keep
    url = f"sqlite:///{folder}/runs.db"
    if backend == "postgres":
        url = request.getfixturevalue("postgres")
        with psycopg.connect(url) as connection:
            connection.execute((folder / "runs.sql").read_text())
    monkeypatch.setenv("MESHNODE_RUNS", url)
    return folder


@asynccontextmanager
async def started(folder):
    """Yield the team's node, its model server, and what the release reported."""
    async with running() as model, meshnode.Node(config_for(folder, model), app=app) as node:
        yield node, model, json.loads((folder / "told.json").read_text())


@pytest.mark.parametrize("backend", ["sqlite", "postgres"])
async def test_detached_runs_continue_without_repeating_a_row(team):
    async with started(team) as (node, model, expected):
        runs = {name: await node.detached.get(name) for name in expected["runs"]}
        await runs["interrupted"].wait(60)  # it resumes by itself
        expected["runs"]["interrupted"]["status"] = "done"
        for status in await node.detached.list():
            reported = expected["runs"][status.name]
            assert {key: getattr(status, key) for key in RECORDED} == {key: reported[key] for key in RECORDED}
        assert [row.index async for row in runs["cancelled"].rows()] == [0, 1]
        failing = await runs["with-failures"].wait(60)
        assert (failing.score, failing.failed) == (25.0, 2)

        await runs["paused"].resume()
        await runs["with-failures"].resume(retry_failed=True)
        for name in ("done", "interrupted", "paused", "with-failures"):
            result = await runs[name].wait(60)
            assert (result.score, result.examples, result.failed) == (50.0, len(TEXTS), 0), name
            assert [row.prediction["answer"] for row in result.results] == ["cba", "unknown"] * 2, name
            assert {row.prediction["temperature"] for row in result.results} == {0.2}, "the state that it began with"
        assert model.statistics.answered == 3 * 2, "only the two missing rows of three runs are paid for"
        calls = {one["run"]: one["calls"] for one in (await request(node, "/models/spent?by=run")).json()}
        resumed = {runs[name].id for name in ("interrupted", "paused", "with-failures")}
        assert calls == {one["run"]: one["calls"] + 2 * (one["run"] in resumed) for one in expected["spent"]}

        await runs["half-optimised"].resume()
        for name in ("optimised", "half-optimised"):
            result = await runs[name].wait(60)
            assert (result.score, len(result.trials)) == (100.0, TRIALS), name


@pytest.mark.parametrize("backend", ["sqlite"])
async def test_api_keys_and_promotions_still_apply(team):
    async with started(team) as (node, _, expected):
        history = msgspec.to_builtins(await node.programs.history("staged"))
        assert [{key: one[key] for key in expected["promotions"][0]} for one in history] == expected["promotions"]
        listed = (await request(node, "/models/keys")).json()
        assert [{key: one[key] for key in expected["key_list"][0]} for one in listed] == expected["key_list"]
        inputs = {"text": "abc", "stage": ""}
        calls = {name: await request(node, "/programs/staged", inputs, key) for name, key in expected["keys"].items()}
        assert {name: call.status_code for name, call in calls.items()} == {"alice": 200, "bob": 403, "carol": 401}
        assert calls["alice"].json()["prediction"] == {"answer": "cba", "temperature": 0.2}
        await node.programs.rollback("staged")
        assert (await node.programs.call("staged", inputs)).prediction["temperature"] == 0.1
