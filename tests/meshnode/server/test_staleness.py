"""A node that is cut off from its mesh does not present its partial view as complete."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from meshnode import runs
from meshnode.cli.connection.http_client import get
from meshnode.core.host.node_registry import registered
from meshnode.errors import Unreachable
from meshnode.server import mesh_runs
from tests.meshnode.nodes import Nodes, sees_voters
from tests.support.waiting import until


async def test_spend_and_run_lookups_report_the_outage(
    nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("MESHNODE_RUNTIME_DIR", str(tmp_path / "run"))
    monkeypatch.setattr(mesh_runs, "LIST_S", 0.2)
    await nodes.start("office", data_dir=tmp_path / "office")
    laptop = await nodes.start("laptop", http=True)
    await sees_voters(laptop, 1)
    await laptop.mesh.state.synced()
    await nodes.crash("office")
    await until(lambda: "waiting for office" in (laptop.mesh.state.freshness.problem or ""), "the outage to be noticed")
    with registered(laptop.ready, laptop.token):
        assert await asyncio.to_thread(get, "laptop", "/models/spent") == []
        assert "warning: shared state is stale on this node" in capsys.readouterr().err
        with pytest.raises(Unreachable, match=r"no reachable node has run never-started.*waiting for office"):
            await asyncio.to_thread(runs.load, "never-started")
