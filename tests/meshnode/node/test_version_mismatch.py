"""Hosts whose copies of the app differ are named before anything is evaluated, and agree again after a reload."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

import meshnode
from meshnode.evaluation.scheduler.eligible_nodes import versions_of
from meshnode.programs.app import load_app
from meshnode.workers.deploy.reload import Reload
from tests.support.waiting import until

APP = """
import meshnode
app = meshnode.App()
app.program("qa")(lambda: lambda inputs: {{"answer": {!r}}})
"""


async def test_version_mismatch_is_rejected_until_reload(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "path", list(sys.path))
    nodes: list[meshnode.Node] = []
    try:
        for name in ("here", "there"):
            (tmp_path / name).mkdir()
            (tmp_path / name / "own.py").write_text(APP.format(name))
            sys.modules.pop("own", None)
            seeds = [node.ready["gossip"] for node in nodes]
            config = meshnode.Config(name=name, port=0, http=False, workers=1, gossip_profile="local", seeds=seeds)
            nodes.append(meshnode.Node(config, app=load_app(f"{tmp_path / name}/own.py:app")))
            await nodes[-1].start()
        here = nodes[0]
        await until(lambda: len(versions_of(here.members(), "qa")) == 2, "both versions")
        assert sorted(versions_of(here.members(), "qa").values()) == [["here"], ["there"]]
        data = [{"answer": "here"}]
        with pytest.raises(meshnode.InvalidInput, match=r"2 versions of the app.* on there"):
            await here.evaluate("qa", data, metric="exact", same_app=True)

        (tmp_path / "there" / "own.py").write_text(APP.format("here"))
        await here.mesh.request("there", Reload(), timeout_s=60)
        await until(lambda: len(versions_of(here.members(), "qa")) == 1, "one version")
        assert (await here.evaluate("qa", data, metric="exact", same_app=True)).score == 100.0
    finally:
        for node in reversed(nodes):
            await node.stop()
        sys.modules.pop("own", None)
