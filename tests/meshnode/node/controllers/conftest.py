from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

import meshnode

APP = "tests.meshnode.workers.crowd:app"


@pytest.fixture(autouse=True)
def stepped_by_tests_only(monkeypatch: pytest.MonkeyPatch) -> None:
    """After a test has stepped ahead of the clock, a periodic step would look like a clock jump and end all tuning."""
    monkeypatch.setattr("meshnode.node.controllers.service.STEP_INTERVAL_S", 3600.0)


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[meshnode.Node]:
    """A node with one worker process of two slots, that may have up to three."""
    config = meshnode.Config(
        name="node-1",
        port=0,
        app=APP,
        workers=1,
        worker_threads=2,
        data_dir=tmp_path,
        controllers={"workers": {"mode": "act", "max": 3}},
    )
    async with meshnode.Node(config) as node:
        yield node
