"""The example ecosystem on a real node, calling the embedded model over HTTP."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from examples.inference import app, check, validate
from meshnode import Config, Node, RemoteError
from meshnode.core.tracing import Span
from meshnode.models.embedded.server import running
from tests.support.waiting import until

ROOT = Path(__file__).parents[2]


@pytest.mark.slow
async def test_request_is_validated_answered_checked_and_cached(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(ROOT)
    monkeypatch.delenv("LM_BASE", raising=False)
    monkeypatch.setenv("DOCSTRINGS", str(tmp_path))
    modules = ("json", "email", "turtle")
    dev = [{"docstring": f"Word{number} does it", "answer": name} for number, name in enumerate(modules)]
    for name in ("train.jsonl", "dev.jsonl"):
        (tmp_path / name).write_text("".join(json.dumps(example) + "\n" for example in dev))
    async with running() as server:
        config = Config(port=0, http=False, app="examples.inference:app", model_urls={"tiny": server.base})
        async with Node(config) as node:
            await until(lambda: {one["state"] for one in node.ecosystems.describe()} == {"up"}, "all roles")
            spans: list[Span] = []
            assert node.spans is not None
            node.spans.listen(spans.append)
            for _ in range(2):
                assert (await node.evaluate("inference", dev, metric="exact")).score == 100.0
            assert server.statistics.answered == 3, "the second run should hit the cache"
            roles = {one["role"]: one for one in node.ecosystems.describe()}
            assert (roles["inference.processor"]["calls"], roles["inference.cache"]["calls"]) == (3, 9)
            (stats,) = node.health()["model"]["models"]
            assert (stats["model"], stats["answered"]) == ("tiny", 3)

            # One trace covers the call from the caller to the processor role.
            processor_span = next(span for span in spans if span.name == "role inference.processor")
            trace = {span.name for span in spans if span.trace == processor_span.trace}
            assert {"ecosystem inference", "role inference.coordinator", "run inference.processor"} <= trace
            with pytest.raises(RemoteError, match="1 to 500 words, got 0"):
                await node.ecosystems.call("inference", {"docstring": " \n"})


def test_validator_checker_and_cache_roles() -> None:
    assert validate({"docstring": " a\n b "}) == {"docstring": "a b"}
    assert check({"answer": "The module is json, I think."}) == {"answer": "json"}
    assert check({"answer": "No idea."}) == {"answer": ""}
    memory = app.programs["memory"]()
    assert memory({"docstring": "a"}) == {}
    memory({"docstring": "a", "answer": "json"})
    assert memory({"docstring": "a"}) == {"answer": "json"}
