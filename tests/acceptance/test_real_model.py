"""A real model on llama.cpp, called through the mesh in each API format. Tests integration, not quality."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import dspy
import pytest

from examples import llama
from meshnode import Config, Node
from meshnode.models.gateway_address import GatewayAddress
from meshnode.node.blocking.client import BlockingMesh
from tests.e2e.conftest import ROOT
from tests.support.internals import node_behind
from tests.support.lazy import anthropic, openai
from tests.support.waiting import until, wait_until

KEY = "the-servers-own-key"
MESSAGES = [{"role": "user", "content": "Write one sentence about the sea."}]
SHORT = {"max_tokens": 12, "temperature": 0.0}


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """Start the model server and yield its endpoint settings."""
    if reason := llama.missing():
        is_required = os.environ.get("CI") and not os.environ.get("MESHNODE_TEST_NO_HUB")  # see .ci/run
        assert not is_required, f"in CI the real model is a must: {reason}"
        pytest.skip(reason)
    key = tmp_path_factory.mktemp("keys") / "key"
    key.write_text(KEY)
    server = subprocess.Popen(
        [sys.executable, "-m", "examples.llama", "--key", KEY], cwd=ROOT, stdout=subprocess.PIPE, text=True
    )
    try:
        assert server.stdout is not None
        yield {"base": server.stdout.readline().strip(), "key_file": str(key)}
    finally:
        server.terminate()
        server.communicate()


@pytest.fixture(scope="module")
def mesh(served: dict[str, str]) -> Iterator[BlockingMesh]:
    """A node whose peer offers the model."""
    with (
        BlockingMesh(Config(port=0, http=False, models={"small": served})) as offering,
        BlockingMesh(Config(port=0, seeds=[node_behind(offering).ready["gossip"]])) as client_mesh,
    ):
        wait_until(lambda: node_behind(client_mesh).models.offers(), "an offer")
        yield client_mesh


@pytest.fixture
def reach(mesh: BlockingMesh) -> GatewayAddress:
    return GatewayAddress.at(node_behind(mesh).ready["http"], node_behind(mesh).model_key or "")


def test_openais_client_chats_and_embeds(reach: GatewayAddress) -> None:
    with openai.OpenAI(base_url=reach.base, api_key=reach.key) as client:
        response = client.chat.completions.create(model="small", messages=MESSAGES, **SHORT)
        streamed = [
            chunk.choices[0].delta.content or ""
            for chunk in client.chat.completions.create(model="small", messages=MESSAGES, stream=True, **SHORT)
            if chunk.choices
        ]
        vector = client.embeddings.create(model="small", input="the sea").data[0].embedding
    assert len(streamed) > 5, "the response was not streamed"
    assert _same_prefix("".join(streamed), response.choices[0].message.content)
    assert response.usage is not None
    assert response.usage.completion_tokens <= 12
    assert len(vector) == 576


def test_openai_responses_api(reach: GatewayAddress) -> None:
    request = {"model": "small", "input": MESSAGES[0]["content"], "max_output_tokens": 12, "temperature": 0.0}
    with openai.OpenAI(base_url=reach.base, api_key=reach.key) as client:
        response = client.responses.create(**request)
        events = list(client.responses.create(**request, stream=True))
    pieces = [event.delta for event in events if event.type == "response.output_text.delta"]
    assert len(pieces) > 5, "the response was not streamed"
    assert _same_prefix("".join(pieces), response.output_text)
    assert events[-1].type in ("response.completed", "response.incomplete")


def test_anthropics_client_streams(reach: GatewayAddress) -> None:
    with (
        anthropic.Anthropic(base_url=reach.base.removesuffix("/v1"), api_key=reach.key) as client,
        client.messages.stream(model="small", messages=MESSAGES, max_tokens=12) as stream,
    ):
        assert len(list(stream.text_stream)) > 5


def test_dspy_calls_by_mesh_name_and_by_gateway_url(mesh: BlockingMesh, reach: GatewayAddress) -> None:
    options = {"cache": False, "max_tokens": 12, "temperature": 0.0}
    by_name = dspy.LM("mesh/small", **options)(MESSAGES[0]["content"])
    by_address = dspy.LM("openai/small", api_base=reach.base, api_key=reach.key, **options)(MESSAGES[0]["content"])
    assert _same_prefix(_text(by_name), _text(by_address))


async def test_example_ecosystem_always_returns_a_valid_module_name(
    served: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(ROOT)
    monkeypatch.delenv("LM_BASE", raising=False)
    monkeypatch.setenv("DOCSTRINGS", str(tmp_path))
    dev = [{"docstring": f"Read a file of {name}.", "answer": name} for name in ("csv", "json", "email")]
    for name in ("train.jsonl", "dev.jsonl"):
        (tmp_path / name).write_text("".join(json.dumps(example) + "\n" for example in dev))
    config = Config(port=0, http=False, app="examples.inference:app", models={"tiny": served})
    async with Node(config) as node:
        await until(lambda: {one["state"] for one in node.ecosystems.describe()} == {"up"}, "all roles")
        first, again = [await node.evaluate("inference", dev, metric="exact") for _ in range(2)]
        (model_status,) = node.health()["model"]["models"]
    assert first.failed == again.failed == 0
    answers = [row.prediction["answer"] for row in first.results]
    assert set(answers) <= {"", *sys.stdlib_module_names}
    assert answers == [row.prediction["answer"] for row in again.results]
    assert model_status["answered"] == 3, "the second run is served from the cache"


def _text(content: list[str | dict[str, str]]) -> str:
    """Return the text of a DSPy output, which is a dict if it was truncated."""
    return content[0]["text"] if isinstance(content[0], dict) else content[0]


def _same_prefix(one: str, other: str | None) -> bool:
    return one.split()[:3] == (other or "").split()[:3] != []
