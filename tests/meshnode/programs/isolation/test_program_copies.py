"""Each call gets an isolated copy of the program, while large arrays are shared."""

from __future__ import annotations

import threading
from collections import OrderedDict, deque
from collections.abc import Callable
from functools import partial
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

import numpy
import pytest

from meshnode.programs.isolation.copy_on_write_arrays import untouched
from meshnode.programs.isolation.program_copies import LARGE, Built
from meshnode.programs.isolation.state_diff import differences, name_of, operation_for, put


class Memory:
    __slots__ = ("__hidden", "turns")

    def __init__(self) -> None:
        self.turns: list[Any] = []
        self.__hidden = {"n": 0}

    def add(self, text: str) -> list[Any]:
        self.turns.append(text)
        self.__hidden["n"] += 1
        return [*self.turns, self.__hidden["n"]]


class Chat:
    def __init__(self) -> None:
        self.memory = Memory()
        self.same_memory = self.memory
        self.tools = {"note": self.memory.add}

    def __call__(self, text: str) -> Any:
        assert self.same_memory is self.memory
        return self.tools["note"](text)


class Ring(list[Any]):
    pass


def in_closures() -> Callable[[str], Any]:
    turns: list[str] = []
    number = 0

    def remember(text: str) -> int:
        nonlocal number
        number += 1
        turns.append(text)
        return number

    def run(text: str) -> Any:
        return remember(text), number, list(turns)

    return run


def in_defaults(text: str, turns: list[str] = []) -> Any:  # noqa: B006 - it is what is tried
    turns.append(text)
    return list(turns)


def in_containers() -> Callable[[str], Any]:
    containers: Any = [deque(maxlen=3), OrderedDict(), Random(1), Ring(), bytearray(), {"a": {("t", 1): [set()]}}]

    def run(text: str) -> Any:
        containers[0].append(text)
        containers[1][text] = 1
        containers[3].append(text)
        containers[4].extend(text.encode())
        containers[5]["a"]["t", 1][0].add(text)
        return repr(containers[:2] + containers[3:]), containers[2].random()

    return run


def in_arrays() -> Callable[[str], Any]:
    small, large = numpy.zeros(3), numpy.zeros(LARGE // 8 + 1)

    def run(text: str) -> Any:
        small[0] += 1
        large[-1] += 1
        return text, small[0], large[-1]

    return run


BUILDERS: dict[str, Callable[[], Callable[[str], Any]]] = {
    "an object's": Chat,
    "a bound method's": lambda: Memory().add,
    "a closure's": in_closures,
    "a default's": lambda: in_defaults,
    "a partial's": lambda: partial(in_defaults, turns=[]),
    "containers'": in_containers,
    "arrays'": in_arrays,
}


@pytest.mark.parametrize("whose", BUILDERS)
def test_mutations_do_not_leak_between_calls(whose: str) -> None:
    built = Built(BUILDERS[whose]())
    first = built.fresh()
    alone = [first("mine"), first("again")]
    second = built.fresh()
    assert [second("mine"), second("again")] == alone
    assert alone[0] != alone[1], "state persists within a call"


def test_immutable_and_uncopyable_values_are_shared() -> None:
    lock, path = threading.Lock(), Path("x")

    class Closing:
        def __del__(self) -> None:
            pass

    closing = Closing()

    def program() -> Any:
        return lock, path, closing

    assert Built(len).is_changeless
    assert Built(test_immutable_and_uncopyable_values_are_shared).is_changeless
    shared = Built(program).fresh()()
    assert shared[0] is lock
    assert shared[2] is closing


def test_large_array_is_shared_and_writes_are_detected() -> None:
    index = numpy.arange(LARGE, dtype="f8").reshape(-1, 2)
    built = Built({"index": index, "turned": index.T.copy(order="F")})
    one, other = built.fresh(), built.fresh()
    assert (one["index"] == index).all()
    assert (one["turned"] == index.T).all()
    assert untouched(one["index"]) is untouched(other["index"]) is not None
    one["index"][5, 0] = -1
    assert untouched(one["index"]) is None
    assert other["index"][5, 0] == 10
    assert [name_of(path) for path, _, _ in differences(built.program, one, lambda *_: frozenset())] == ["['index']"]


def test_a_variant_shares_all_but_what_it_changes() -> None:
    built = Built({"texts": [{"t": 1}], "chat": Chat()})

    def change(program: Any) -> None:
        program["chat"].tools = {}

    variant = built.variant(change, Chat)
    assert variant.program["texts"] is built.program["texts"]
    assert variant.fresh()["chat"].tools == {}
    assert len(built.fresh()["chat"].tools) == 1


def reported_paths(before: Any, now: Any) -> list[str]:
    """Apply the differences between two programs."""
    names = []
    for path, was, is_now in list(differences(before, now, lambda *_: frozenset())):
        names.append(name_of(path))
        put(before, path, operation_for(was, is_now))
    return names


def test_differences_apply_to_another_copy() -> None:
    chat = Chat()
    chat.draft = 1  # type: ignore[attr-defined]  # as programs do
    mine, theirs = Built(chat).fresh(), Built(chat).fresh()
    seen_by_others = mine.memory.turns
    assert reported_paths(mine, theirs) == []
    theirs("hello")
    theirs.tools["more"] = 3
    del theirs.draft
    assert reported_paths(mine, theirs) == ["memory._Memory__hidden['n']", "memory.turns", "tools", "draft"]
    assert seen_by_others == ["hello"], "the list was extended in place"
    assert reported_paths(mine, theirs) == []


def test_identical_changes_to_two_values_are_both_reported() -> None:
    note, turns = SimpleNamespace(text="n"), ["a"]
    before = {"asked": 0, "answered": 0, "last": None, "best": None, "pair": (1, 2), "twin": (1, 2), "said": turns}
    now = {**before, "asked": 1, "answered": 1, "last": note, "best": note, "pair": (1, 3), "said": ["a", "b"]}
    now["twin"] = now["pair"]
    before["heard"], now["heard"] = before["said"], now["said"]
    reported = reported_paths(before, now)
    assert reported == ["['asked']", "['answered']", "['last']", "['best']", "['pair']", "['twin']", "['said']"]
    assert before == now
    assert before["heard"] == ["a", "b"], "the shared list was extended once"


def test_closure_changes_are_reported() -> None:
    mine, theirs = Built(in_closures()).fresh(), Built(in_closures()).fresh()
    theirs("x")
    assert reported_paths(mine, theirs) == ["number", "remember.turns"]
    assert mine("y") == theirs("y")


def test_tables_are_copied_and_aliasing_is_preserved() -> None:
    rows: list[Any] = [{"text": str(number), "tags": ["a"]} for number in range(5)]
    records = [Row(str(number)) for number in range(5)]
    built = Built({"rows": rows, "records": records, "latest": rows[2], "first": records[0]})
    one = built.fresh()
    assert one["latest"] is one["rows"][2]
    assert one["first"] is one["records"][0]
    one["rows"][0]["tags"].append("b")
    one["records"][1].tags.append("b")
    assert built.fresh()["rows"][0] == {"text": "0", "tags": ["a"]}
    assert built.fresh()["records"][1].tags == []
    changed = [name_of(path) for path, _, _ in differences(built, one, lambda *_: frozenset())]
    assert changed == ["['rows'][0]['tags']", "['records'][1].tags"]


class Row:
    def __init__(self, text: str) -> None:
        self.text = text
        self.tags: list[str] = []
