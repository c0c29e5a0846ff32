"""Two real nodes with real worker processes and a model behind real HTTP, shared by all tests of DSPy."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.conftest import get
from tests.meshnode.integrations.dspy.vendor import Vendor

# Must precede any DSPy import: isolates its cache and prevents price downloads.
os.environ["DSPY_CACHEDIR"] = _cache = tempfile.mkdtemp(prefix="dspy-cache-")
os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "true"

import dspy

import meshnode
from meshnode.integrations.dspy.forward_scheduler import LIMITS, ForwardScheduler
from tests.e2e.conftest import ROOT, Cluster, RunningNode
from tests.meshnode.integrations.dspy.model import Model
from tests.support.ports import HOST, free_base
from tests.support.waiting import wait_until

# A busy machine must not trigger hedging or local fallback, because tests count model requests.
(ForwardScheduler.__init__.__kwdefaults__ or {})["limits"] = dataclasses.replace(
    LIMITS, hedge_factor=0.0, starvation_ticks=6000
)

APP = "tests.meshnode.integrations.dspy.app:app"

_THOUGHT = dspy.ChainOfThought("a -> b").predict.signature.output_fields["reasoning"]
#: The prompt field for ChainOfThought's reasoning, which may differ from the output field.
THOUGHTS = "reasoning" if _THOUGHT.annotation is str else "plan"


def pytest_sessionfinish() -> None:
    shutil.rmtree(_cache, ignore_errors=True)


@pytest.fixture(scope="package")
def model() -> Iterator[Model]:
    serving = Model()
    os.environ["LM_BASE"] = serving.base
    yield serving
    serving.close()


@pytest.fixture(scope="package")
def nodes(model: Model, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    folder = tmp_path_factory.mktemp("nodes")
    cluster = Cluster(folder)
    cluster.environment |= {
        "LM_BASE": model.base,
        "DSPY_TEST_PROBE": str(folder),
        "MESHNODE_LM_CACHE_TIMEOUT_S": "30",  # prevents cache timeouts on a busy machine
    }
    try:
        seed = f"{HOST}:{free_base()}"
        launch_node(cluster, "node-1", port=seed.rpartition(":")[2], more=("--model", f"small={model.base}"))
        launch_node(cluster, "node-2", seed)  # retries until the first node is up
        cluster.collect()
        yield cluster
    finally:
        cluster.close()


def launch_node(cluster: Cluster, name: str, *seeds: str, port: str = "0", more: tuple[str, ...] = ()) -> None:
    """A node that shares a cache, with a private disk cache for its workers."""
    cluster.environment["DSPY_CACHEDIR"] = str(cluster.folder / f"cache-{name}")
    settings = ("--workers", "1", "--lm-cache", "1MiB", "--join-timeout", "120", "--port", port)
    cluster.launch(name, *seeds, app=APP, arguments=(*settings, *more))


def told_by(node: RunningNode, component: str) -> dict[str, Any]:
    """Return a node's status for one component."""
    health = get(node.http, "/health")
    found: dict[str, Any] = health["components"][component]
    return found


def all_at_work(nodes: Cluster, mesh: meshnode.BlockingMesh) -> bool:
    """Return whether every node reports a worker and the caller has seen it."""
    ready = all(told_by(node, "workers")["slots"] for node in nodes.nodes)
    return ready and sum(member.state == "alive" and member.slots > 0 for member in mesh.members()) == len(nodes.nodes)


@pytest.fixture(scope="package")
def shared_mesh(nodes: Cluster) -> Iterator[meshnode.BlockingMesh]:
    from tests.meshnode.integrations.dspy.app import app

    with meshnode.connect(nodes.nodes[0].seed, app=app, lm_cache_timeout_s=30.0) as mesh:
        wait_until(lambda: all_at_work(nodes, mesh), "two nodes with slots")
        yield mesh


@pytest.fixture
def mesh(shared_mesh: meshnode.BlockingMesh, model: Model) -> Iterator[meshnode.BlockingMesh]:
    """The mesh, with DSPy set up for the test as a user would: one model, no cache, a fresh trace."""
    with dspy.context(lm=a_model(model), trace=[]):
        yield shared_mesh


def a_model(model: Model, **options: Any) -> Any:
    return dspy.LM("openai/tiny", api_base=model.base, api_key="x", **{"cache": False, **options})


TOPICS = {
    "json": ["parse a document of braces", "write braces to a text", "read nested braces", "print pretty braces"],
    "mail": ["send a letter to a friend", "open the letter box", "seal an envelope", "address a letter"],
    "time": ["wait for a second", "tell the hour of the clock", "measure a clock", "sleep until the hour"],
}


def examples(split: str) -> list[Any]:
    """Two of each topic: the first half of their phrases to train with, the others to evaluate on."""
    half = slice(0, 2) if split == "train" else slice(2, 4)
    return [
        dspy.Example(question=question, answer=answer).with_inputs("question")
        for number in range(2)
        for answer, questions in TOPICS.items()
        for question in [questions[half][number]]
    ]


def exact(example: Any, prediction: Any, trace: Any = None) -> bool:
    return bool(example.answer == prediction.answer)


@pytest.fixture
def ran_on_the_mesh(mesh: meshnode.BlockingMesh) -> Callable[[], int]:
    """Count the forward calls that nodes have run in this test, and assert that none ran locally."""
    before = mesh.dspy_statistics()

    def count() -> int:
        now = mesh.dspy_statistics()
        assert now.get("here", 0) == before.get("here", 0), "a forward ran at the caller"
        return now.get("mesh", 0) - before.get("mesh", 0)

    return count


@pytest.fixture(scope="module")
def vendor() -> Iterator[Vendor]:
    with contextlib.closing(Vendor()) as serving:
        yield serving


__all__ = ["APP", "ROOT", "Path", "a_model", "exact", "examples"]
