"""Programs and metrics on a node use the mesh's models without environment configuration."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from meshnode import Config, Node
from meshnode.models.embedded.server import running

ROOT = Path(__file__).parents[3]


async def test_example_program_and_metric_use_mesh_models(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)
    monkeypatch.delenv("LM_BASE", raising=False)
    monkeypatch.setenv("DOCSTRINGS", str(tmp_path))
    dev = [{"docstring": f"Word{n} does it", "answer": f"m{n}"} for n in range(2)]
    for name in ("train.jsonl", "dev.jsonl"):
        (tmp_path / name).write_text("".join(json.dumps(example) + "\n" for example in dev))
    async with running() as server:
        config = Config(port=0, app="examples.app:app", model_urls={"tiny": server.base})
        async with Node(config) as node:
            result = await node.evaluate("module_of", dev, metric="semantic:tiny")
            assert [row.error for row in result.results] == [None, None]
            assert server.statistics.answered == 4, "one completion and one embedding per example"
            (model_status,) = node.health()["model"]["models"]
            assert (model_status["model"], model_status["answered"]) == ("tiny", 4)
            assert model_status["prompt_tokens"] > 0
