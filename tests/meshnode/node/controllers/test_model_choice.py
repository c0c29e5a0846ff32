"""Model choice, first with given statistics and then against real servers."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import meshnode
from meshnode.core.config.models import checked
from meshnode.errors import ConfigError, UnknownMethod
from meshnode.models.routing import model_groups
from meshnode.node.controllers import model_bindings
from meshnode.node.controllers.model_choice import ModelChoiceController, fact
from meshnode.node.controllers.proposals import Proposal, UseConfiguredValue
from tests.meshnode.models.stub import RecordedRequest, Stub, completion, whole
from tests.support.internals import components_of
from tests.support.model_mesh import mesh
from tests.support.waiting import until


def facts(**models: tuple[float, float, float | None]) -> dict[str, float]:
    """(seconds, dollars, quality) of each."""
    values = {}
    for name, (took_s, usd, quality) in models.items():
        values |= {fact("best", name, "took"): took_s, fact("best", name, "usd"): usd}
        if quality is not None:
            values[fact("best", name, "quality")] = quality
    return values


def observed(floor: float | None, value: str = "small", **models: tuple[float, float, float | None]) -> Any:
    return ModelChoiceController("best", tuple(models), floor=floor, second_usd=0.001).observe(
        facts(**models), value, 0.0
    )


def test_the_cheapest_and_quickest_above_the_floor_is_chosen() -> None:
    chosen = observed(0.8, small=(9.0, 0.0002, 0.9), large=(1.0, 0.003, 0.95), tiny=(0.1, 0.0, 0.5))
    assert isinstance(chosen, Proposal)
    assert chosen.after == "large"
    assert chosen.reason == (
        "large takes 1 s, costs 0.003 USD, scores 95%; small takes 9 s, costs 0.0002 USD, scores 90%"
    )
    assert observed(None, small=(9.0, 0.0002, None), large=(8.5, 0.0002, None)) is None, "not worth a change"


def test_models_below_the_floor_or_unmeasured_are_not_chosen() -> None:
    assert observed(0.8, small=(1.0, 0.0, 0.7), large=(5.0, 0.01, 0.9)).after == "large"
    assert observed(0.8, small=(5.0, 0.01, 0.9), large=(1.0, 0.0, None)) is None
    assert observed(0.99, small=(1.0, 0.0, 0.7), large=(5.0, 0.01, None)) == UseConfiguredValue(
        "no model is known to reach the floor of 0.99: small 0.70, large ?"
    )


def test_fast_but_failing_model_is_dropped() -> None:
    values = {**facts(small=(0.001, 0.0, None), large=(5.0, 0.01, None)), fact("best", "small", "failed"): 0.9}
    choice = ModelChoiceController("best", ("small", "large"), floor=None, second_usd=0.001)
    chosen = choice.observe(values, "small", 0.0)
    assert isinstance(chosen, Proposal)
    assert (chosen.after, "small takes 0.001 s, fails 90%" in chosen.reason) == ("large", True)
    assert choice.observe({**values, fact("best", "large", "failed"): 1.0}, "small", 0.0) is None, "nothing would help"


@pytest.mark.parametrize(
    ("section", "rule"),
    [
        ({"any_of": ["a"], "base": "http://127.0.0.1:1"}, r"models\.best\.base: set this on a"),
        ({"any_of": ["a", "best"]}, r"models\.best\.any_of: must not contain duplicates or the model itself"),
        ({"any_of": ["a", "a"]}, r"models\.best\.any_of: must not contain duplicates or the model itself"),
        ({"any_of": ["a"], "floor": 2, "examples": "x"}, r"models\.best\.floor: must be above 0 and at most 1, got 2"),
        ({"any_of": ["a"], "floor": 0.5}, r"models\.best\.examples: a quality floor needs examples"),
        ({"any_of": []}, r"models\.best: set base = URL"),
    ],
)
def test_invalid_settings_are_rejected(section: dict[str, Any], rule: str) -> None:
    with pytest.raises(ConfigError, match=rule):
        checked("best", section)


class Served:
    """A node with two models and a group over both, in "act" mode."""

    def __init__(self, one: Stub, two: Stub, **best: Any) -> None:
        models = {"one": {"base": one.base}, "two": {"base": two.base}, "best": {"any_of": ["one", "two"], **best}}
        controllers = {"models": {"mode": "act"}}
        self.node = meshnode.Node(meshnode.Config(port=0, http=False, models=models, controllers=controllers))

    async def __aenter__(self) -> Served:
        await self.node.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.node.stop()

    async def ask(self) -> str:
        return str(await self.node.models.chat("best", "hi"))

    def look(self) -> None:
        controllers = components_of(self.node).controllers
        controllers.engine.step(controllers.facts(), time.time())


async def test_a_slowed_model_loses_its_calls_within_twenty_and_gets_them_back(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(model_groups, "EXPLORE_INTERVAL_S", 0.05)
    monkeypatch.setattr("meshnode.node.controllers.model_choice.MEASURE_S", 0.1)
    # Only the models advance the clock, so that the load of this machine does not count as their latency.
    now_s = 0.0
    monkeypatch.setattr(model_groups, "monotonic", lambda: now_s)
    monkeypatch.setattr(model_bindings, "time", SimpleNamespace(monotonic=lambda: now_s, time=lambda: now_s))

    def taking(text: str, seconds: float) -> Any:
        async def respond(request: RecordedRequest, write: Callable[[bytes], Awaitable[None]]) -> None:
            nonlocal now_s
            now_s += seconds
            await completion(text)(request, write)

        return respond

    async with Stub(taking("one", 0.002)) as one, Stub(taking("two", 0.02)) as two, Served(one, two) as served:
        chosen = [await served.ask() for _ in range(100)]
        assert chosen.count("one") > 90, "the other is only tried"
        assert "two" in chosen
        one.answer_by(taking("one", 0.3))
        chosen = [await served.ask() for _ in range(20)]
        assert chosen[10:].count("one") <= 1, "but for one that finds out whether it is slow still"
        one.answer_by(taking("one", 0.002))
        async with asyncio.timeout(30):
            while [await served.ask() for _ in range(10)].count("one") < 9:
                pass


async def test_group_fails_over_immediately(monkeypatch: pytest.MonkeyPatch) -> None:
    async with (
        Stub(whole(429, {"error": {"message": "later"}}, {"retry-after": "30"})) as one,
        Stub(completion("two")) as two,
        Served(one, two) as served,
    ):
        started = time.monotonic()
        response = await served.node.models.chat("best", "hi")
        assert (str(response), response.endpoint) == ("two", f"{served.node.name}/two")
        one.answer_by(whole(500, {"error": {"message": "out of memory"}}))
        assert await served.ask() == "two"
        assert time.monotonic() - started < 10, "it waited for nobody"


async def test_group_fails_over_on_an_expired_key() -> None:
    unauthorized = whole(401, {"error": {"message": "this key has expired"}})
    async with Stub(unauthorized) as one, Stub(completion("two")) as two, Served(one, two) as served:
        assert await served.ask() == "two"
        assert len(one.asked) == 1


async def test_nested_model_group_is_rejected() -> None:
    models = {"best": {"any_of": ["good"]}, "good": {"any_of": ["one"]}}
    async with meshnode.Node(meshnode.Config(port=0, http=False, models=models)) as node:
        with pytest.raises(UnknownMethod, match="good is itself a model group; list its models in any_of instead"):
            await node.models.chat("best", "hi")


async def test_quality_is_measured_with_examples(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("meshnode.node.controllers.model_quality.WARMUP_INTERVAL_S", 0.001)
    examples = tmp_path / "dev.jsonl"
    lines = (json.dumps({"question": f"{n}?", "answer": "forty two"}) + "\n" for n in range(5))
    examples.write_text("".join(lines), "utf-16-le")
    async with AsyncExitStack() as stack:
        one, two = [await stack.enter_async_context(Stub(completion(text))) for text in ("no idea", "It is forty two.")]
        group = {"floor": 0.8, "examples": str(examples), "encoding": "utf-16-le"}
        served = await stack.enter_async_context(Served(one, two, **group))
        engine = components_of(served.node).controllers.engine
        served.look()
        (described,) = [parameter for parameter in engine.describe() if parameter["knob"] == "models best"]
        assert "no model is known to reach the floor of 0.8: one ?, two ?" in described["note"]

        def chosen() -> bool:
            served.look()
            return served.node.models.own["best"].preferred == "two"

        await until(chosen)
        assert await served.ask() == "It is forty two."
        assert one.asked[0].json["messages"] == [{"role": "user", "content": "0?"}]
        assert {spent.name for spent in served.node.models.spending.sums("program", 0.0)} >= {"examples of best"}


async def test_group_members_may_be_remote_but_not_groups() -> None:
    async with Stub(completion("hello")) as stub:
        small = {"base": stub.base, "price_input": 1000.0, "price_output": 1000.0}
        first = {"small": small, "a": {"any_of": ["b"]}}
        second = {"best": {"any_of": ["small"]}, "b": {"any_of": ["a"]}}
        async with mesh(first, second, {}) as (_, choosing_node, calling_node):
            assert str(await calling_node.models.chat("best", "hi")) == "hello"
            seen = choosing_node.models.own["best"].seen["small"]
            assert (seen.calls, round(seen.usd, 4)) == (1, 0.011), "the price came by gossip"
            with pytest.raises(UnknownMethod, match=r"[ab] is itself a model group"):
                await calling_node.models.chat("a", "hi", timeout_s=20.0)
