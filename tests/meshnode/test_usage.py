"""Aggregation of model usage across workers."""

from __future__ import annotations

from typing import Any

from meshnode.server.health import model_health
from meshnode.usage import MAX_MODELS, OTHER, Tally


def one(tally: Tally) -> dict[str, Any]:
    (record,) = tally.describe()
    return record


def test_requests_and_tokens_add_up() -> None:
    tally = Tally()
    tally.count("tiny", prompt_tokens=10, completion_tokens=2)
    tally.count("tiny", prompt_tokens=5)
    tally.count("tiny", error="429: slow down")
    assert one(tally) == {
        "model": "tiny",
        "answered": 2,
        "failed": 1,
        "prompt_tokens": 15,
        "completion_tokens": 2,
        "failing": 1,
        "error": "429: slow down",
    }


def test_take_reports_usage_exactly_once() -> None:
    worker, node = Tally(), Tally()
    for _ in range(3):
        worker.count("tiny", prompt_tokens=1)
        node.add(worker.take())
    assert worker.take() == []
    assert (one(node)["answered"], one(node)["prompt_tokens"]) == (3, 3)


def test_consecutive_failures_span_reports_and_reset_on_success() -> None:
    worker, node = Tally(), Tally()
    for _ in range(4):
        worker.count("tiny", error="refused")
        node.add(worker.take())
    assert (one(node)["failing"], one(node)["error"]) == (4, "refused")
    worker.count("tiny")
    worker.count("tiny", error="late")
    node.add(worker.take())
    assert (one(node)["failing"], one(node)["error"]) == (1, "late")
    worker.count("tiny")
    node.add(worker.take())
    assert (one(node)["failing"], one(node)["error"], one(node)["failed"]) == (0, "", 5)


def test_excess_model_names_share_one_bucket() -> None:
    tally = Tally()
    for number in range(MAX_MODELS + 10):
        tally.count(f"model-{number}")
    models = {model["model"]: model["answered"] for model in tally.describe()}
    assert (len(models), models[OTHER]) == (MAX_MODELS + 1, 10)


def test_repeated_failures_degrade_health_until_a_success() -> None:
    tally = Tally()
    assert model_health(tally.describe())["status"] == "off"
    tally.count("tiny")
    assert model_health(tally.describe())["status"] == "ok"
    for _ in range(3):
        tally.count("tiny", error="ConnectError: no one at http://me:s3cr3t-x@host")
    health = model_health(tally.describe())
    assert health["status"] == "degraded"
    assert health["last_error"].startswith("tiny: ConnectError")
    assert "s3cr3t" not in str(health)
    tally.count("tiny")
    assert model_health(tally.describe()) == {"status": "ok", "last_error": None, "models": tally.describe()}
