"""Detached runs survive their client, their coordinators and a power failure. Each node has its own home directory."""

from __future__ import annotations

import asyncio
import json
import signal
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from tests.acceptance.user_machines import home_of
from tests.e2e.conftest import Cluster, RunningNode, get
from tests.e2e.conftest import cluster as cluster
from tests.meshnode.models.stub import Stub, completion, whole
from tests.netns.conftest import Lab, in_lab
from tests.support.waiting import have_voters, wait_until

pytestmark = pytest.mark.timeout(900)

APP = "tests.acceptance.detached_app:app"
ROWS = 20_000
WINDOW = 1024  # the most examples that a coordinator runs beyond its oldest unacknowledged one


def write_data(folder: Path, count: int, gate: int) -> str:
    rows = (json.dumps({"n": n, "answer": str(n**2 if n % 4 else -1)}) + "\n" for n in range(count))
    (folder / "data.jsonl").write_text("".join(rows))
    open_gate(folder, gate)
    return str(folder / "data.jsonl")


def open_gate(folder: Path, rows: int) -> None:
    (folder / "gate").write_text(str(rows))


def calls_in(folder: Path) -> Counter[int]:
    return Counter(map(int, (folder / "calls").read_text().split()))


def test_20000_rows_survive_a_kill_a_partition_and_a_blackout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    variables = Lab.variables
    monkeypatch.setattr(
        Lab,
        "variables",
        lambda lab, host: variables(lab, host) | home_of(tmp_path, host) | {"MESHNODE_DATA_DIR": str(tmp_path / host)},
    )
    evaluation = ("eval", "square", write_data(tmp_path, ROWS, gate=6000), "--metric", "exact")

    def command(host: str, *arguments: str) -> str:
        done = lab.meshnode(host, *arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def owner_at(rows: int) -> str:
        """Wait for progress and two reachable copies, and return the owner."""

        def reached() -> str:
            status = lab.ask(max(reachable), "/detached-runs/big")
            return status["owner"] if status["done"] >= rows and len(reachable & {*status["copies"]}) == 2 else ""

        return wait_until(reached, f"{rows} rows")

    def exported(host: str, run: str) -> list[dict[str, Any]]:
        command(host, "runs", "export", run, "--out", str(tmp_path / f"{run}.jsonl"))
        return list(map(json.loads, (tmp_path / f"{run}.jsonl").read_text().splitlines()))

    with in_lab(tmp_path, "lan", tuple("abcde")) as lab:
        lab.environment |= {"MESHNODE_APP": APP, "MESHNODE_WORKERS": "1", "MESHNODE_VOTERS": "5"}
        lab.start_all()
        reachable = set(lab.names)
        wait_until(lambda: have_voters((lab.ask(host, "/status") for host in reachable), 5), "five voters")
        run = json.loads(command("a", *evaluation, "--detach", "--name", "big", "--json"))["run"]

        reachable.remove(owner := owner_at(3000))
        lab.processes[owner].kill()
        open_gate(tmp_path, 12_000)

        reachable.remove(successor := owner_at(9000))
        lab.cut_both_ways(successor, *reachable)
        open_gate(tmp_path, 18_000)

        owner_at(15_000)
        lab.stop()
        lab.heal()
        open_gate(tmp_path, ROWS)
        for host in lab.names:
            lab.start(host, *{"a", "b", "c"} - {host})
        for host in lab.names:
            lab.wait_started(host)
        wait_until(lab.converged, "the hosts to meet")

        result = json.loads(command("e", "runs", "wait", run, "--json"))
        assert (result["examples"], result["failed"], result["score"]) == (ROWS, 0, 75.0)
        status, repeated = lab.ask("e", f"/detached-runs/{run}"), calls_in(tmp_path).total() - ROWS
        assert status["epoch"] >= 4
        assert 0 <= repeated <= status["epoch"] * WINDOW
        other = max(set(lab.names) - {*status["copies"]})
        rows = exported(other, run)
        local = json.loads(command(other, *evaluation, "--distributed", "false", "--keep", "--json"))
        assert result["results"] == local["results"]
        assert len(rows) == ROWS
        assert rows == exported(other, local["run"])


def start_trio(cluster: Cluster, *arguments: str, store: str = "") -> list[RunningNode]:
    for name in "abc":
        cluster.environment |= home_of(cluster.folder, name) | {"MESHNODE_RUNS": store}
        options = ("--workers", "1", *(arguments if name == "c" else ()))
        cluster.start(name, *(node.seed for node in cluster.nodes), app=APP, arguments=options)
    cluster.wait_for_voters(*cluster.nodes)
    return cluster.nodes


def test_postgres_needs_no_copies_and_fences_a_frozen_owner(cluster: Cluster, tmp_path: Path, postgres: str) -> None:
    data = write_data(tmp_path, 200, gate=100)
    first, _, last = start_trio(cluster, store=postgres)
    assert cluster.json("eval", "square", data, "--metric", "exact", "--detach", "--node", "a")["copies"] == ["a"]
    wait_until(lambda: get(last.http, "/detached-runs/last")["done"] == 100, "half of the rows")
    first.process.send_signal(signal.SIGSTOP)
    open_gate(tmp_path, 200)
    result = cluster.json("runs", "wait", "last", "--node", "c")
    first.process.send_signal(signal.SIGCONT)
    cluster.wait_for_states(first, alive=3)
    assert (result["examples"], result["score"]) == (200, 75.0)
    assert cluster.json("runs", "wait", "last", "--node", "a") == result
    assert cluster.json("runs", "list", "--runs", postgres)[0]["state"] == "done"


async def test_an_outage_is_waited_out_and_the_budget_survives_a_takeover(cluster: Cluster, tmp_path: Path) -> None:
    served: list[Any] = []
    is_down = True

    async def respond(request: Any, write: Any) -> None:
        if is_down:
            await whole(500, {"error": {"message": "down"}})(request, write)
        elif request.method == "GET":  # a health check, which is free
            await whole(200, {"data": [{"id": "gpt"}]})(request, write)
        else:
            served.append(request)
            await completion("hello")(request, write)  # 2 output tokens, which cost a cent below

    def scenario(base: str) -> None:
        nonlocal is_down
        data, models = write_data(tmp_path, 60, gate=20), tmp_path / "models.toml"
        models.write_text(f'[models.gpt]\nbase = "{base}"\nprice_input = 0\nprice_output = 5000\n')
        first, _, last = start_trio(cluster, "--models", str(models))
        for node in cluster.nodes:
            wait_until(lambda node=node: get(node.http, "/models"), "every node to know the model")
        cluster.meshnode("eval", "chat", data, "--metric", "exact", "--budget-usd", "0.3", "--detach", "--node", "a")
        wait_until(lambda: "500" in get(last.http, "/detached-runs/last")["reason"], "the reason for waiting")
        is_down = False
        wait_until(lambda: get(last.http, "/detached-runs/last")["done"] >= 20, "20 cents of spending")
        first.kill()
        open_gate(tmp_path, 60)
        paused = cluster.meshnode("runs", "wait", "last", "--node", "c", check=False)
        assert "is paused" in paused.stderr
        assert "--budget-usd" in paused.stderr
        assert 20 <= len(served) <= 30
        cluster.meshnode("runs", "resume", "last", "--budget-usd", "5", "--node", "c")
        result = cluster.json("runs", "wait", "last", "--node", "c")
        assert (result["examples"], result["failed"]) == (60, 0)
        assert result["spent"]["usd"] == pytest.approx(len(served) / 100)

    async with Stub(respond) as stub:
        await asyncio.to_thread(scenario, stub.base)
