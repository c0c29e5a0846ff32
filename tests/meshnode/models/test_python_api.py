"""What Python code may ask a model with; anything else is refused before any model is asked."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest

import meshnode
from meshnode.errors import InvalidInput
from meshnode.models import python_api
from meshnode.models.request_types import Answer, Call


class Asked(Exception):
    """With the call that reached the models."""


async def ask(call: Call) -> Answer:
    raise Asked(call)


async def streamed(*given: Any, **fields: Any) -> list[str]:
    return [text async for text in python_api.stream(*given, **fields)]


WRONG: list[tuple[tuple[Any, ...], dict[str, Any], str]] = [
    (("small", 5), {}, "the messages are a int; give a question as text, or a list of messages: [{'role'"),
    (("small", None), {}, "the messages are a NoneType; give a question as text"),
    (("small", b"why"), {}, "the messages are a bytes; give"),
    (("small", {"role": "user", "content": "why"}), {}, "the messages are a dict; give a question as text, or a list"),
    (("small", ["why"]), {}, "message 0 is a str; give"),
    ((5, "why"), {}, "the model is a int; give its name, a text such as 'small'"),
    (("small", "why"), {"timeout_s": "5"}, "timeout_s is '5'; give a number of seconds, or leave it out"),
    (("small", "why"), {"reuse": "no"}, "reuse is 'no'; give True or False, or leave it out"),
    (("small", "why"), {"tools": object()}, "a call to a model has to become JSON: "),
    (("small", "half an emoji: \ud83d"), {}, "a call to a model has to become JSON: "),
]


@pytest.mark.parametrize("way", [python_api.chat, streamed])
@pytest.mark.parametrize(("given", "fields", "said"), WRONG)
async def test_what_no_model_can_be_asked_is_refused(
    way: Callable[..., Any], given: tuple[Any, ...], fields: dict[str, Any], said: str
) -> None:
    with pytest.raises(InvalidInput) as refused:
        await way(ask, *given, **fields)
    assert str(refused.value).startswith(said)


@pytest.mark.parametrize(
    ("given", "said"),
    [
        (("small", 5), "the texts are a int; give a text, or a list of them"),
        (("small", [object()]), "a call to a model has to become JSON: "),
        ((None, "a"), "the model is a NoneType; give its name"),
    ],
)
async def test_so_is_what_has_no_vector(given: tuple[Any, ...], said: str) -> None:
    with pytest.raises(InvalidInput) as refused:
        await python_api.embed(ask, *given)
    assert str(refused.value).startswith(said)


async def test_messages_may_be_of_any_type_that_becomes_one() -> None:
    @dataclass
    class Message:
        role: str
        content: str

    with pytest.raises(Asked) as asked:
        await python_api.chat(ask, "small", iter([Message("user", "why"), {"role": "user", "content": "how"}]))  # type: ignore[arg-type]
    assert json.loads(asked.value.args[0].body)["messages"] == [
        {"role": "user", "content": "why"},
        {"role": "user", "content": "how"},
    ]


def test_blocking_code_is_told_the_same() -> None:
    with meshnode.connect() as mesh, pytest.raises(InvalidInput, match="the messages are a int"):
        mesh.models.chat("small", 5)
