"""Serialization of user-defined types, and placeholders for unknown ones."""

from __future__ import annotations

import enum
import socket
import sys
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from fractions import Fraction
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from pydantic import BaseModel, ConfigDict, Field, field_validator

import meshnode
from meshnode.core import user_types
from meshnode.core.serialization import pack, unpack
from meshnode.core.user_types import StandIn
from meshnode.errors import InvalidInput


class Color(enum.Enum):
    RED = 1


@dataclass(frozen=True, slots=True)
class Fact:
    text: str
    colors: list[Color] = field(default_factory=list)


class Record(BaseModel):
    model_config = ConfigDict(extra="allow")
    text: str = Field(alias="T")
    fact: Fact | None = None

    @field_validator("text")
    @classmethod
    def once(cls, text: str) -> str:
        return f"{text}!"


class Money:
    def __init__(self, cents: int) -> None:
        if cents < 0:
            raise ValueError("no debts")
        self.cents = cents


@pytest.fixture
def known(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(user_types, "_places", {__name__: None})
    return


@pytest.mark.usefixtures("known")
@pytest.mark.parametrize(
    "value",
    [
        Color.RED,
        Fact("x", [Color.RED]),
        Record(T="x", fact=Fact("y"), more=[1]),
        [Path("a/b"), Fraction(1, 3), range(1, 9, 2), deque([1, {2}], maxlen=4)],
    ],
    ids=["enum", "dataclass", "model", "registered"],
)
def test_objects_keep_their_type(value: Any) -> None:
    packed = pack({"value": value})
    back = unpack(packed)["value"]
    assert back == value
    assert type(back) is type(value)


def test_of_two_types_with_one_name_the_right_one_is_made(monkeypatch: pytest.MonkeyPatch) -> None:
    other = ModuleType("elsewhere.other")
    exec("import enum\nclass Color(enum.Enum):\n    RED = 2", vars(other))
    monkeypatch.setitem(sys.modules, "elsewhere.other", other)
    monkeypatch.setattr(user_types, "_places", {"elsewhere.other": None})
    assert type(unpack(pack(Color.RED))) is StandIn
    user_types.allow_types_from(__name__)
    assert [unpack(pack(kind.RED)) for kind in (Color, other.Color)] == [Color.RED, other.Color.RED]
    moved = pack(other.Color.RED).replace(b"elsewhere.other", b"somewhere.other")
    assert unpack(moved) is other.Color.RED, "a file has several names"


def test_an_unknown_type_becomes_a_forwardable_stand_in() -> None:
    packed = pack(Fact("x", [Color.RED]))
    there = unpack(packed)
    assert type(there) is StandIn
    assert (there.type, there.text) == ("Fact", "x")
    assert "a remote Fact" in repr(there)
    with pytest.raises(AttributeError, match="no attribute 'size'"):
        there.size  # noqa: B018 - the access is the test
    assert pack(there) == packed


def test_registered_types_are_serializable() -> None:
    with pytest.raises(InvalidInput, match=r"value\.price: a Money cannot be serialized; .*meshnode\.register"):
        pack({"price": Money(3)})
    meshnode.register(Money, lambda money: money.cents, Money)
    assert unpack(pack({"price": Money(3)}))["price"].cents == 3
    forged = pack(Money(3)).replace(b"\x03", b"\xff")
    with pytest.raises(InvalidInput, match="no debts"):
        unpack(forged)


@pytest.mark.usefixtures("known")
def test_mismatched_data_and_unsupported_fields_are_rejected() -> None:
    for value in (Fact("x"), Color.RED):
        with pytest.raises(InvalidInput):
            unpack(pack(value).replace(b"text", b"tent").replace(b"RED", b"BED"))
    with (
        socket.socket() as link,
        pytest.raises(InvalidInput, match=r"^args\.fact\.text: a socket cannot be serialized"),
    ):
        pack({"fact": Fact(link)}, name="args")  # type: ignore[arg-type]  # deliberately invalid
