"""A node that restarts without a leader uses the state it can recover, and never mistakes unknown state for empty."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import httpx
import pytest

import meshnode
from consensus.machines.composite import Machine
from consensus.machines.ledger import Rules
from consensus.machines.promotions import Promote
from meshnode.cli.common import warning_output
from meshnode.cli.connection import http_client
from meshnode.core import state_freshness
from meshnode.core.host.node_registry import LocalNode
from meshnode.core.serialization import pack
from meshnode.errors import MeshError
from meshnode.evaluation.scheduler.messages import RunTask
from meshnode.state.replication.restart import _enforced_state
from meshnode.state.replication.store import CommitHintFile
from tests.meshnode.models.stub import Stub, completion
from tests.meshnode.nodes import PATIENCE_S, Nodes
from tests.support.redis_server import RedisServer
from tests.support.waiting import until


def reading_app(*, declares: bool = True) -> meshnode.App:
    app = meshnode.App()
    if declares:
        app.variable("n", int, 0)
    app.program("read")(lambda: lambda inputs, session: {"answer": str(session.variables.get("n", 0))})
    app.program("constant")(lambda: lambda inputs: {"answer": "7"})
    return app


async def evaluate(node: meshnode.Node, program: str = "read") -> Any:
    return await node.evaluate(program, [{"question": "n?", "answer": "7"}], distributed=False, keep=False)


async def get(node: meshnode.Node, path: str) -> httpx.Response:
    async with httpx.AsyncClient(timeout=PATIENCE_S, verify=False) as http:
        return await http.get(f"http://{node.ready['http']}{path}", headers={"Authorization": f"Bearer {node.token}"})


@pytest.fixture
async def folder(nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The data directories of three crashed voters, which had set n to 7 and limited one model."""
    first, *_ = await nodes.start_voters(3, tmp_path)
    await first.variables.register("n", int, 0)
    await first.variables.set("n", 7)
    await first.models.limits.set("model limited", Rules(requests=1))
    await first.mesh.state.barrier("linearizable")
    await nodes.close()
    nodes.running.clear()
    monkeypatch.setattr(state_freshness, "GRACE_S", 0.0)
    monkeypatch.setattr("meshnode.models.limits.service.SYNC_S", 0.05)
    return tmp_path


async def restart(nodes: Nodes, folder: Path, stub: Stub) -> meshnode.Node:
    free = {"base": stub.base}
    models = {"limited": free, "free": free, "paid": {**free, "price_input": 1, "price_output": 1}}
    return await nodes.start("n1", data_dir=folder / "n1", app=reading_app(), models=models, http=True)


async def test_recovered_state_is_used_and_reported_stale(
    nodes: Nodes, folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with Stub(completion("hello")) as stub:
        node = await restart(nodes, folder, stub)
        assert (await node.variables.get("n"), node.variables.freshness) == (7, "stale")
        assert (await evaluate(node)).score == 100
        assert (await get(node, "/readyz")).text.startswith("ready, but shared state is stale")
        warning_output._command().shown.clear()
        target = LocalNode(node.ready["http"], node.token)
        assert (await asyncio.to_thread(http_client.get, target, "/variables/n"))["stale"]
        assert "warning: shared state is stale" in capsys.readouterr().err
        for model in ("limited", "paid"):
            with pytest.raises(meshnode.NoLeader, match=r"cannot enforce rate limits and budgets.*no leader"):
                await node.models.chat(model, "hi")
        await node.models.chat("free", "hi")
        assert len(stub.asked) == 1

        for role in ("node", "client"):  # without a disk, they copy the recovered state
            variables = (await nodes.start(role, role=role)).variables
            variables.state.follow()
            await until(lambda variables=variables: variables.freshness == "stale", "a copy of the state")
            assert await variables.get("n", 0) == 7


async def test_unknown_state_fails_closed_until_a_leader_is_back(nodes: Nodes, folder: Path) -> None:
    (folder / "n1" / "raft" / "commit-hint").unlink()  # as in a directory of an earlier release
    async with Stub(completion("hello")) as stub:
        node = await restart(nodes, folder, stub)
        guest = await nodes.start("guest", role="client")
        for read in (
            lambda: node.variables.get("n"),
            lambda: node.variables.history("n"),
            lambda: guest.variables.get("n", 0),
            lambda: node.models.chat("free", "hi"),
            node.detached.list,
        ):
            with pytest.raises(meshnode.NoLeader, match="shared state is unknown"):
                await read()
        with pytest.raises(meshnode.NoLeader):
            node.variables.peek("n")
        with pytest.raises(meshnode.Unreachable, match="shared state is unknown"):
            await node.mesh.request(node.node_id, RunTask(run_id="r", program="read", example=pack({})))
        for path in ("/readyz", "/variables", "/variables/n", "/models/limits?model=limited"):
            assert (await get(node, path)).status_code == 503, path
        assert not stub.asked

        await nodes.start("n2", data_dir=folder / "n2")
        await until(lambda: node.variables.freshness == "current", "the first sync")
        assert (await evaluate(node)).score == 100
        assert (await get(node, "/readyz")).text == "ready\n"
        await node.models.chat("limited", "hi")


def test_a_promotion_after_the_commit_hint_counts_as_a_change() -> None:
    recovered, speculative = (Machine(verify=lambda *_: True) for _ in range(2))
    assert _enforced_state(recovered) == _enforced_state(speculative)
    speculative.promotions.apply(Promote("qa", b"state", "digest"))
    assert _enforced_state(recovered) != _enforced_state(speculative)


async def test_while_redis_is_down_only_programs_that_read_no_variable_succeed(
    own_redis: RedisServer, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshnode.node.core.state_backend.CONNECT_TIMEOUT_S", 0.1)
    monkeypatch.setattr(state_freshness, "GRACE_S", 0.0)
    await asyncio.to_thread(own_redis.kill)
    node = await nodes.start("one", app=reading_app(declares=False), variables_url=own_redis.url, http=True)
    assert (await evaluate(node, "constant")).score == 100
    monkeypatch.setattr("meshnode.evaluation.failures.OUTAGE_WAIT_S", 0.1)
    monkeypatch.setattr("meshnode.evaluation.outages.MAX_ATTEMPTS", 1)
    with pytest.raises(MeshError, match=r"no score.*shared state is unknown"):
        await evaluate(node)
    assert (await get(node, "/readyz")).status_code == 503
    await asyncio.to_thread(own_redis.start)
    await node.variables.register("n", int, 7)
    assert (await evaluate(node)).score == 100


async def test_a_client_syncs_with_a_mesh_founded_by_a_client(nodes: Nodes) -> None:
    await (await nodes.start("founder", role="client")).variables.register("n", int, 7)
    assert await (await nodes.start("guest", role="client")).variables.get("n", 0) == 7


def test_a_damaged_or_foreign_hint_is_ignored(tmp_path: Path) -> None:
    hint, path = CommitHintFile(tmp_path, "mesh"), tmp_path / "commit-hint"
    hint.write((12, 3))
    assert (hint.read(), CommitHintFile(tmp_path, "other").read()) == ((12, 3), None)
    for damaged in (path.read_bytes().replace(b"12 ", b"13 "), b"", bytes(16)):
        path.write_bytes(damaged)
        assert hint.read() is None
