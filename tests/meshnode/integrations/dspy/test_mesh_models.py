"""The mesh's models from DSPy, and from LiteLLM, which DSPy brings along."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import dspy
import pytest

import meshnode
from tests.e2e.conftest import Cluster
from tests.meshnode.integrations.dspy.model import Model
from tests.support.internals import node_behind
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.xdist_group("dspy"), pytest.mark.filterwarnings("ignore::DeprecationWarning")]


@pytest.fixture(scope="module")
def offered(nodes: Cluster, shared_mesh: meshnode.BlockingMesh) -> meshnode.BlockingMesh:
    """The mesh, once node-1's model is known."""
    wait_until(lambda: node_behind(shared_mesh).models.offers(), "an offer of a model")
    return shared_mesh


def test_mesh_model_works_as_a_dspy_lm(offered: meshnode.BlockingMesh, model: Model) -> None:
    lm = offered.lm("small", temperature=0.5)
    assert isinstance(lm, dspy.LM)
    with dspy.context(lm=lm, track_usage=True):
        requests_before = model.total
        first = dspy.Predict("question -> answer")(question="parse a document")
        again = dspy.Predict("question -> answer")(question="parse a document")
    assert first.answer == again.answer
    assert model.total == requests_before + 1, "the second was in DSPy's cache"
    assert first.get_lm_usage()["mesh/small"]["total_tokens"] > 0
    assert [entry["model"] for entry in lm.history] == ["mesh/small"] * 2
    assert "api_base" not in json.dumps(lm.dump_state()), "where the mesh is reached is no part of a program"


def test_closing_another_mesh_keeps_the_provider_working(offered: meshnode.BlockingMesh) -> None:
    with meshnode.connect():  # a mesh of its own, in this process
        pass
    assert offered.lm("small", cache=False)("parse a document") != []


def test_remote_program_uses_the_callers_mesh_model(
    offered: meshnode.BlockingMesh, mesh: meshnode.BlockingMesh, ran_on_the_mesh: Callable[[], int]
) -> None:
    lm = dspy.LM("mesh/small", cache=False)
    with dspy.context(lm=lm, track_usage=True):
        prediction = mesh.remote("qa")(question="parse a document")
    assert list(prediction.get_lm_usage()) == ["mesh/small"]
    assert ran_on_the_mesh() == 1


def test_unknown_model_error_lists_alternatives(offered: meshnode.BlockingMesh) -> None:
    with pytest.raises(dspy.utils.exceptions.LMError, match="did you mean 'small'"):
        offered.lm("smal")("Hi")


@pytest.mark.filterwarnings("ignore:Items? .* on TypedDict class")  # LiteLLM's own, the first time it streams
@pytest.mark.slow
def test_litellm_works_with_and_without_streaming(offered: meshnode.BlockingMesh, nodes: Cluster) -> None:
    import litellm

    environment = nodes.json("models", "env", "--node", "node-2")  # the model is at node-1
    reached: dict[str, Any] = {"api_base": environment["OPENAI_BASE_URL"], "api_key": environment["OPENAI_API_KEY"]}
    request: dict[str, Any] = {"model": "openai/small", "messages": [{"role": "user", "content": "Hi"}], **reached}
    response = litellm.completion(**request)
    assert response.choices[0].message.content
    assert response.usage.total_tokens > 0
    parts = [chunk.choices[0].delta.content or "" for chunk in litellm.completion(**request, stream=True)]
    assert "".join(parts) == response.choices[0].message.content
