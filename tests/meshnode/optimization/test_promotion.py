"""Promotion on real nodes in this process: the Python API, the HTTP routes and the commands."""

import asyncio
import json
import os
import threading

import httpx
import pytest
from structlog.testing import capture_logs

import meshnode as package
from meshnode.core.host.node_registry import registered
from meshnode.errors import InvalidInput, TooLarge, UnknownMethod
from tests.meshnode.cli.command import CommandLine
from tests.meshnode.nodes import Nodes
from tests.support.waiting import until


class Greeter:
    word = "built"

    def load_state(self, state):
        self.word = state["word"] if "word" in state else state["demos"][0]["answer"]

    def __call__(self, inputs, session):
        if inputs.get("wait"):
            RELEASE.wait(60)
        return {"answer": self.word, "user": session.origin.user, "half": 1 / inputs.get("by", 2)}


RELEASE = threading.Event()
app = package.App()
app.program("qa")(Greeter)
app.program("plain")(lambda: lambda inputs: {"answer": "plain"})


@pytest.fixture
async def nodes(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setenv("MESHNODE_RUNTIME_DIR", str(tmp_path / "run"))
    RELEASE.clear()
    started = Nodes()
    yield started
    RELEASE.set()
    await started.close()


async def answer_at(node, **options):
    response = await node.programs.call("qa", {}, **options)
    return response.prediction["answer"], response.version


@pytest.mark.parametrize("is_detached", [False, True])
async def test_a_selection_starts_from_the_promoted_state_also_after_a_resume(nodes, is_detached):
    node = await nodes.start("a", app=app, workers=1)
    rows = [{"n": n, "answer": "tuned"} for n in range(12)]
    await node.programs.promote("qa", {"word": "tuned"})
    if is_detached:
        chosen = await (await node.detached.select_demos("qa", rows, k=1)).wait()
    else:
        first = await node.demos.select("qa", rows, k=1, keep=True)
        await node.programs.promote("qa", {"word": "later"})
        chosen = await node.demos.select("qa", rows, k=1, run=first.run)
    assert (chosen.base, chosen.has_base, chosen.state["word"]) == ({"word": "tuned"}, True, "tuned")
    assert (await node.demos.select("qa", rows, k=1, base={})).base == {}


async def test_every_node_follows_promotions_and_rollbacks(nodes):
    a = await nodes.start("a", app=app, workers=1)
    client = await nodes.start("client", role="client")
    await until(lambda: "qa" in client.programs.names(), "the program")
    assert await answer_at(client) == ("built", 0)
    await a.programs.promote("qa", {"word": "one"})
    assert await answer_at(a) == ("one", 1)
    for _ in range(2):  # the same state is not a new version
        assert (await client.programs.promote("qa", {"word": "two"}, source="second")).version == 2
    assert await answer_at(client) == ("two", 2)
    assert await answer_at(client, state={"word": "mine"}) == ("mine", None)
    assert (await client.ecosystems.call("qa", {}))["answer"] == "two"
    await client.programs.rollback("qa")
    assert await answer_at(client) == ("one", 1)
    await a.programs.rollback("qa")
    assert await answer_at(a) == ("built", 0)
    with pytest.raises(InvalidInput, match="nothing to roll back"):
        await a.programs.rollback("qa")
    changes = [(one.action, one.version, one.source) for one in await client.programs.history("qa")]
    assert changes == [("rollback", 0, ""), ("rollback", 1, ""), ("promote", 2, "second"), ("promote", 1, "")]


async def test_an_unusable_state_changes_nothing(nodes):
    a = await nodes.start("a", app=app, workers=1)
    for program, state, error, reason in [
        ("qa", {"wrod": "x"}, InvalidInput, "cannot be loaded.*KeyError"),
        ("qa", b"[1]", InvalidInput, "not a JSON object"),
        ("plain", {"demos": []}, InvalidInput, "takes none"),
        ("qa", {"word": os.urandom(600_000).hex()}, TooLarge, "500 KiB"),
        ("absent", {}, UnknownMethod, "absent"),
    ]:
        with pytest.raises(error, match=reason):
            await a.programs.promote(program, state)
        assert await a.programs.history(program) == []


async def test_a_promotion_survives_a_restart(nodes, tmp_path):
    a = await nodes.start("a", app=app, data_dir=tmp_path / "a")
    await a.programs.promote("qa", {"word": "durable"})
    await nodes.crash("a")
    assert await answer_at(await nodes.start("a", app=app, data_dir=tmp_path / "a")) == ("durable", 1)


async def test_runs_start_from_the_promotion_and_keep_it(nodes):
    a = await nodes.start("a", app=app, worker_threads=2)
    await a.programs.promote("qa", {"word": "one"})
    has_started = asyncio.Event()

    async def examples():
        yield {"answer": "one"}
        has_started.set()
        await until(RELEASE.is_set, "the second promotion")
        yield {"answer": "one"}

    running = asyncio.create_task(a.evaluate("qa", examples()))
    await has_started.wait()
    await a.programs.promote("qa", {"word": "two"})
    RELEASE.set()
    assert (await running).score == 100
    assert (await a.evaluate("qa", [{"answer": "mine"}], state={"word": "mine"})).score == 100
    found = await a.optimize("qa", [{"answer": "two"}] * 2, max_trials=2)
    assert (found.base_score, found.state) == (100, {"word": "two"})
    await a.programs.promote("qa", {"word": "three"})
    resumed = await a.optimize("qa", [{"answer": "two"}] * 2, max_trials=3, run=found.run)
    assert (resumed.base_score, resumed.state) == (100, {"word": "two"})


async def test_calls_over_http(nodes):
    a = await nodes.start("a", app=app, http=True)
    admin = {"authorization": f"Bearer {a.token}"}
    async with httpx.AsyncClient(
        base_url=f"http://{a.ready['http']}", headers=admin, timeout=60, trust_env=False
    ) as http:

        async def key_of(name, **options):
            created = await http.post("/models/keys", json={"name": name, **options})
            return {"authorization": f"Bearer {created.json()['key']}"}

        alice, limited = await key_of("alice"), await key_of("bob", models=["small"])
        with capture_logs() as logs:
            await http.post("/programs/qa/promote", json={"state": {"word": "one"}, "source": "best.json"})
            found = (await http.post("/programs/qa", json={}, headers=alice)).json()
            await http.post("/programs/qa/rollback")
        audited = [(one["action"], one["actor"], one["version"]) for one in logs if one["event"] == "audit"]
        assert audited == [("program.promote", "node-token", 1), ("program.rollback", "node-token", 0)]
        assert found["prediction"] == {"answer": "one", "user": "alice", "half": 0.5}
        assert (found["version"], found["node"]) == (1, "a")
        assert (await http.post("/programs/qa", json={}, headers=limited)).status_code == 403
        assert "`meshnode app push .`" in (await http.post("/programs/spam/promote", json={"state": {}})).text
        for path, body, status in [
            ("/programs/qa", b"[]", 400),
            ("/programs/qa", b"", 400),
            ("/programs/qa?timeout_s=nan", b"{}", 400),
            ("/programs/qu", b"{}", 404),
            ("/programs/qa", b'{"by": 0}', 502),
            ("/programs/qa?timeout_s=0.01", b'{"wait": true}', 504),
        ]:
            assert (await http.post(path, content=body)).status_code == status, (path, body)


async def test_commands(nodes, tmp_path, monkeypatch):
    monkeypatch.setenv("MESHNODE_RUNS", runs := f"sqlite:///{tmp_path}/runs.db")
    a, command = await nodes.start("a", app=app, http=True), CommandLine(tmp_path)
    evaluated = await a.evaluate("qa", [{"answer": "x"}], state={"word": "evaluated"})
    files = {
        "optimized": {"state": {"word": "optimized"}, "score": 1, "trials": []},
        "selected": {"demos": [{"answer": "selected"}], "scores": [1], "digest": "", "decided": "local"},
    }
    for name, content in files.items():
        (tmp_path / f"{name}.json").write_text(json.dumps(content))

    async def run(line):
        return await command.run(*line.split(), MESHNODE_RUNS=runs)

    with registered(a.ready, a.token):
        for source, word in (
            (evaluated.run, "evaluated"),
            ("optimized.json", "optimized"),
            ("selected.json", "selected"),
        ):
            version = (await run(f"promote qa {source} --json")).json["version"]
            assert await answer_at(a) == (word, version)
        assert "not 'plain'" in (await run("promote plain last")).err
        assert (await run("promote qa --rollback")).out == "qa runs version 2: optimized.json\n"
        assert (await run("promote qa --history")).out.count("optimized.json") == 2
        assert (await run("run qa --input {}")).json["version"] == 2
        assert (await run("run qa --input {} --state selected.json")).json["prediction"]["answer"] == "selected"
        for line in ("promote qa", "promote qa last --rollback", "run qa --input []", "run qa --input {} --out a.csv"):
            assert (await run(line)).code == 2, line
