"""Calls of plain Python programs are isolated from each other."""

from __future__ import annotations

import asyncio
import inspect
from types import MappingProxyType
from typing import Any

import numpy
import pytest

import meshnode
from meshnode.errors import AppError
from meshnode.programs.isolation.program_copies import LARGE
from meshnode.workers.program_builder import Programs
from meshnode.workers.program_session import ProgramSession, Tools

app = meshnode.App()
SESSION = ProgramSession("s", "caller", 1, MappingProxyType({}), Tools(lambda name, args: None))


@app.program("closure")
def closure() -> Any:
    turns: list[str] = []

    def run(inputs: dict[str, Any]) -> dict[str, Any]:
        turns.append(inputs["text"])
        return {"turns": list(turns)}

    return run


class Chat:
    def __init__(self) -> None:
        self.turns: list[str] = []

    def __call__(self, inputs: dict[str, Any], session: Any) -> dict[str, Any]:
        assert session is SESSION
        self.turns.append(inputs["text"])
        return {"turns": self.turns}


app.program("object")(Chat)


@app.program("async")
def awaited() -> Any:
    chat = Chat()

    async def run(inputs: dict[str, Any], session: Any) -> dict[str, Any]:
        return chat(inputs, session)

    return run


class Prepared:
    def __init__(self) -> None:
        self.turns: list[str] = []

    def init(self, session: Any) -> None:
        self.turns.append("ready")

    def forward(self, inputs: dict[str, Any]) -> dict[str, Any]:
        self.turns.append(inputs["text"])
        return {"turns": self.turns[1:]}


app.program("prepared")(Prepared)


class Stated(Chat):
    def load_state(self, state: dict[str, Any]) -> None:
        self.index = numpy.full(LARGE, 3.0)


app.program("stated")(Stated)


@pytest.mark.parametrize("name", app.programs)
@pytest.mark.parametrize("state", [None, b"{}"])
def test_mutations_do_not_leak_between_calls(name: str, state: bytes | None) -> None:
    program = Programs(app).build(name, state)
    for text in ("my secret", "hello"):
        output = program.call({"text": text}, SESSION)
        assert (asyncio.run(output) if inspect.isawaitable(output) else output) == {"turns": [text]}


def test_keeps_setting_preserves_mutations() -> None:
    other = meshnode.App()
    other.program("chat", keeps="worker")(closure)
    program = Programs(other).build("chat", None)
    assert [program.call({"text": text}, SESSION)["turns"] for text in "ab"] == [["a"], ["a", "b"]]
    other.program("callers", keeps="caller")(closure)
    with pytest.raises(AppError, match=r"'callers': keeps=\"caller\" is for a dspy\.Module"):
        Programs(other).build("callers", None)
    with pytest.raises(AppError, match="keeps='all'; expected one of 'nothing', 'caller', 'worker'"):
        other.program("x", keeps="all")  # type: ignore[arg-type]  # it is what is tried


def test_an_index_that_each_state_builds_is_in_memory_once() -> None:
    from meshnode.programs.isolation import copy_on_write_arrays

    programs = Programs(app)
    built = [programs.build("stated", b'{"n": %d}' % number) for number in range(3)]
    assert all(program.call({"text": "x"}, SESSION) for program in built)
    assert sum(known._shape == (LARGE,) for known in copy_on_write_arrays._known.values()) == 1
