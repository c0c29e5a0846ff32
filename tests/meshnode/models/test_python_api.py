"""Argument validation in the Python model API, before any request is sent."""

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


class RequestCaptured(Exception):
    """Raised with the request that reached the backend."""


async def capture(call: Call) -> Answer:
    raise RequestCaptured(call)


async def streamed(*args: Any, **fields: Any) -> list[str]:
    return [text async for text in python_api.stream(*args, **fields)]


WRONG: list[tuple[tuple[Any, ...], dict[str, Any], str]] = [
    (("small", 5), {}, "the messages are a int; pass a string or a list of messages: [{'role'"),
    (("small", None), {}, "the messages are a NoneType; pass a string"),
    (("small", b"why"), {}, "the messages are a bytes; pass"),
    (("small", {"role": "user", "content": "why"}), {}, "the messages are a dict; pass a string or a list"),
    (("small", ["why"]), {}, "message 0 is a str; pass"),
    ((5, "why"), {}, "the model is a int; pass its name as a string, such as 'small'"),
    (("small", "why"), {"timeout_s": "5"}, "timeout_s is '5'; give a number of seconds, or leave it out"),
    (("small", "why"), {"reuse": "no"}, "reuse is 'no'; give True or False, or leave it out"),
    (("small", "why"), {"tools": object()}, "a model request must be JSON-serializable: "),
    (("small", "half an emoji: \ud83d"), {}, "a model request must be JSON-serializable: "),
]


@pytest.mark.parametrize("way", [python_api.chat, streamed])
@pytest.mark.parametrize(("given", "fields", "said"), WRONG)
async def test_invalid_chat_arguments_are_rejected(
    way: Callable[..., Any], given: tuple[Any, ...], fields: dict[str, Any], said: str
) -> None:
    with pytest.raises(InvalidInput) as raised:
        await way(capture, *given, **fields)
    assert str(raised.value).startswith(said)


@pytest.mark.parametrize(
    ("given", "said"),
    [
        (("small", 5), "the texts are a int; pass a string or a list of strings"),
        (("small", [object()]), "a model request must be JSON-serializable: "),
        ((None, "a"), "the model is a NoneType; pass its name"),
    ],
)
async def test_invalid_embed_arguments_are_rejected(given: tuple[Any, ...], said: str) -> None:
    with pytest.raises(InvalidInput) as raised:
        await python_api.embed(capture, *given)
    assert str(raised.value).startswith(said)


async def test_any_serializable_object_can_be_a_message() -> None:
    @dataclass
    class Message:
        role: str
        content: str

    with pytest.raises(RequestCaptured) as captured:
        await python_api.chat(capture, "small", iter([Message("user", "why"), {"role": "user", "content": "how"}]))  # type: ignore[arg-type]
    assert json.loads(captured.value.args[0].body)["messages"] == [
        {"role": "user", "content": "why"},
        {"role": "user", "content": "how"},
    ]


def test_blocking_api_validates_arguments() -> None:
    with meshnode.connect() as mesh, pytest.raises(InvalidInput, match="the messages are a int"):
        mesh.models.chat("small", 5)
