"""The example program against the embedded model over real HTTP."""

from __future__ import annotations

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor
from email.utils import formatdate
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx
import pytest

from examples.app import app, choose, prompt
from examples.docstrings import Example
from examples.model import Model, ModelError
from meshnode.models.embedded.nearest_neighbour import answer
from meshnode.models.embedded.prompt_parsing import Message
from meshnode.models.embedded.rate_limits import Settings
from meshnode.models.embedded.server import running

pytestmark = pytest.mark.xdist_group("examples")  # one data set for all tests that read it

PROMPT = prompt([Example(docstring="Parse JSON", answer="json")], "parse")


def test_more_demonstrations_raise_the_score_far_above_chance(real: tuple[list[Example], list[Example]]) -> None:
    train, dev = real
    sample = dev[:150]

    def share(per_module: int) -> float:
        shown = choose(train, per_module)
        predictions = (answer([Message("user", prompt(shown, example["docstring"]))]) for example in sample)
        return sum(one == example["answer"] for one, example in zip(predictions, sample, strict=True)) / len(sample)

    none, few, more = share(0), share(1), share(6)
    chance_accuracy = 1 / len({example["answer"] for example in dev})
    assert none == 0.0
    assert few > 3 * chance_accuracy
    assert more > few + 0.15
    assert more > 10 * chance_accuracy


async def test_program_is_thread_safe(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    train = [Example(docstring=f"Word{n} word{n} does it", answer=f"m{n}") for n in range(20)]
    for name in ("train.jsonl", "dev.jsonl"):
        (tmp_path / name).write_text("".join(json.dumps(example) + "\n" for example in train))
    monkeypatch.setenv("DOCSTRINGS", str(tmp_path))
    async with running(Settings(latency_s=0.05, key="k")) as server:
        monkeypatch.setenv("LM_BASE", server.base)
        monkeypatch.setenv("LM_KEY", "k")
        model = Model()
        monkeypatch.setattr("examples.app.Model", lambda: model)
        program = app.programs["module_of"]()

        def all_answers() -> list[str]:
            with ThreadPoolExecutor(8) as pool:
                return [p["answer"] for p in pool.map(program, ({"docstring": f"about word{n}"} for n in range(20)))]

        assert await asyncio.to_thread(all_answers) == [f"m{n}" for n in range(20)]
        assert server.statistics.asked == 20
        assert server.statistics.in_flight_max > 1
        model.close()


async def test_reverse_exact_and_echo() -> None:
    assert app.programs["reverse"]()({"text": "abc"}) == {"answer": "cba"}
    assert app.metrics["exact"]({"answer": "a"}, {"answer": "a"}) is True
    assert app.metrics["exact"]({"answer": "a"}, {"answer": "A"}) is False
    assert await app.handlers["echo"]({"a": [1]}, None) == {"a": [1]}
    assert app.location == "examples.app:app"


async def test_rate_limited_request_is_retried() -> None:
    async with running(Settings(rate=4.0, burst=1)) as server:
        model = Model(server.base)
        while not server.statistics.refused:  # a stall can spread the requests out
            assert await asyncio.gather(*(asyncio.to_thread(model.ask, PROMPT) for _ in range(3))) == ["json"] * 3
        model.close()


async def test_server_error_is_retried() -> None:
    async with running(Settings(failure_rate=0.5, seed=3)) as server:
        model = Model(server.base)
        assert [await asyncio.to_thread(model.ask, PROMPT) for _ in range(4)] == ["json"] * 4
        assert server.statistics.failed > 0
        model.close()


async def test_wrong_api_key_is_not_retried() -> None:
    async with running(Settings(key="right")) as server:
        model = Model(server.base, key="wrong")
        with pytest.raises(ModelError, match=r"401: the API key is wrong; check LM_BASE, LM_KEY"):
            await asyncio.to_thread(model.ask, PROMPT)
        assert server.statistics.asked == 1
        model.close()


def test_unreachable_endpoint_gives_a_clear_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("time.sleep", lambda _: None)
    model = Model("http://127.0.0.1:9/v1")
    with pytest.raises(ModelError, match=r"127\.0\.0\.1:9/v1.* failed after 8 attempts; last error: ConnectError"):
        model.ask(PROMPT)
    model.close()


def test_missing_endpoint_error_explains_setup(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("LM_BASE", raising=False)
    with pytest.raises(ModelError, match="start one with `meshnode lm serve` and set LM_BASE"):
        Model()


@pytest.mark.parametrize(
    ("message", "finish", "said"),
    [
        ({"content": None, "refusal": "I can't help with that."}, "stop", "the model refused: I can't help with that."),
        ({"content": None}, "length", "token limit before producing text"),
        ({"content": ""}, "content_filter", "content filter blocked the response"),
        ({"content": None}, "stop", "returned no content"),
        ({"content": None, "tool_calls": [{}]}, "tool_calls", "called a tool instead"),
        ({}, "stop", "without a chat completion"),
    ],
)
def test_response_without_text_raises(message: dict[str, Any], finish: str, said: str) -> None:
    reply = httpx.Response(200, json={"choices": [{"message": message, "finish_reason": finish}]})
    with pytest.raises(ModelError, match=said):
        model_of(reply).ask("?")


@pytest.mark.parametrize("content", ["a b", [{"type": "text", "text": "a "}, {"type": "text", "text": "b"}]])
def test_content_may_be_a_string_or_parts(content: Any) -> None:
    assert model_of(httpx.Response(200, json={"choices": [{"message": {"content": content}}]})).ask("?") == "a b"


@pytest.mark.parametrize(
    ("headers", "wait_s"),
    [
        ({"retry-after": "3"}, 3.0),
        ({"retry-after-ms": "250", "retry-after": "1"}, 0.25),
        ({"retry-after": formatdate(1_000_004, usegmt=True)}, 4.0),
        ({"retry-after": formatdate(999_000, usegmt=True)}, 0.0),
    ],
)
def test_retry_after_is_a_time_or_a_date(
    monkeypatch: pytest.MonkeyPatch, headers: dict[str, str], wait_s: float
) -> None:
    waited: list[float] = []
    monkeypatch.setattr("examples.model.time", SimpleNamespace(sleep=waited.append, time=lambda: 1_000_000.0))
    response = httpx.Response(200, json={"choices": [{"message": {"content": "x"}}]})
    assert model_of(httpx.Response(429, headers=headers), response).ask("?") == "x"
    assert waited == [0.0, wait_s]


def model_of(*replies: httpx.Response) -> Model:
    """A model whose endpoint gives these replies, one after another."""
    model, left = Model("http://model.test/v1"), list(replies)
    model.close()
    model._client = httpx.Client(transport=httpx.MockTransport(lambda _: left.pop(0)))
    return model
