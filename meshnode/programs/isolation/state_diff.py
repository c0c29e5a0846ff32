"""Computes the changes to a program as data, and applies them to another copy.

A difference is a path to a value and an operation:

    [["attribute", "turns"]]                          ["more", [{"question": "…"}]]  append to a list
    [["attribute", "seen"]]                           ["some", {"a": 1}, ["b"]]      set and remove dict keys
    [["attribute", "agent"], ["attribute", "calls"]]  ["plus", 2, 3]                 a number went from 2 to 3
    [["attribute", "title"]]                          ["is", "…"]                    replace
    [["attribute", "draft"]]                          ["gone"]                       delete

Paths go through objects (`attribute`), containers (`item`), closures (`cell`) and bound methods (`owner`). Comparison
is structural; opaque objects such as locks are equal if their types are.
"""

from __future__ import annotations

import contextlib
import functools
import io
import itertools
import random
import types
from collections.abc import Callable, Iterator, Mapping
from operator import is_
from typing import Any, TypeAlias

from meshnode.errors import InvalidInput
from meshnode.programs.isolation.bulk_data import ATOMIC, Shape, ShapeCache, are_equal
from meshnode.programs.isolation.copy_on_write_arrays import untouched
from meshnode.programs.isolation.program_copies import Built, slots_of

Step: TypeAlias = tuple[str, Any]
ObjectPath: TypeAlias = tuple[Step, ...]
#: (old object, new object) -> attribute names to ignore
Hidden: TypeAlias = Callable[[Any, Any], frozenset[str]]

GONE = object()
_STATE_GETTERS: Mapping[type, Callable[[Any], Any]] = {
    random.Random: random.Random.getstate,
    io.StringIO: io.StringIO.getvalue,
    io.BytesIO: io.BytesIO.getvalue,
    itertools.count: repr,
}


def differences(before: Any, now: Any, hidden: Hidden) -> Iterator[tuple[ObjectPath, Any, Any]]:
    """Yield (path, old value, new value) for each difference; `GONE` marks a missing value.

    The two programs may have different classes. Passing a `Built` as `before` is faster for bulk data.
    """
    if isinstance(before, Built):
        yield from _Differ(hidden, before.records).within(before.program, now, ())
    else:
        yield from _Differ(hidden).within(before, now, ())


def operation_for(was: Any, now: Any) -> list[Any]:
    """Return the operation that turns `was` into `now`, with unencoded values."""
    if now is GONE:
        return ["gone"]
    if type(was) is type(now) is list and len(now) > len(was) and _are_same(was, now[: len(was)]):
        return ["more", now[len(was) :]]
    if type(was) is type(now) and type(now) in (int, float):
        return ["plus", was, now]
    if type(was) is type(now) is dict:
        changed = {key: item for key, item in now.items() if key not in was or not _are_same(was[key], item)}
        return ["some", changed, [key for key in was if key not in now]]
    return ["is", now]


def put(program: Any, path: Any, end: Any) -> None:
    """Apply one difference to a program. Raises InvalidInput if it does not fit."""
    try:
        *before, last = [(str(kind), step) for kind, step in path]
        at = program
        for step in before:
            at = _children(at)[step]
        _put(at, last, *end)
    except (LookupError, TypeError, ValueError, AttributeError) as error:
        raise InvalidInput(f"cannot apply the change to this program: {type(error).__name__}: {error}") from None


def name_of(path: ObjectPath) -> str:
    """Format a path as Python: `agent.tools['search'].func`."""
    names = {"attribute": ".{}", "item": "[{!r}]", "cell": ".{}", "owner": ""}
    return "".join(names[kind].format(step) for kind, step in path).lstrip(".")


def _put(at: Any, last: Step, verb: str, *values: Any) -> None:
    kind, step = last
    if kind == "attribute" and (type(step) is not str or not step.isidentifier() or step.startswith("__")):
        raise ValueError(f"no attribute {step!r}")
    held = _children(at).get(last, GONE)
    match verb, held:
        case "more", list():
            held.extend(values[0])
        case "some", dict():
            held.update(values[0])
            for key in values[1]:
                held.pop(key, None)
        case "plus", int() | float() if held != values[0]:  # another call changed it too: apply both deltas
            _set(at, last, held + values[1] - values[0])
        case "plus", _:
            _set(at, last, values[1])
        case "is", list() if type(values[0]) is list:
            held[:] = values[0]  # in place, so aliases see the change
        case "is", _:
            _set(at, last, values[0])
        case "gone", _ if kind == "attribute":
            object.__delattr__(at, step)
        case _:
            raise ValueError(f"operation {verb!r} does not apply here")


def _set(at: Any, last: Step, value: Any) -> None:
    match last:
        case "attribute", name:
            object.__setattr__(at, name, value)
        case "item", key:
            at[key] = value
        case "cell", name:
            _cell(at, name).cell_contents = value
        case kind, _:
            raise ValueError(f"cannot assign through {kind!r}")


def _cell(function: Any, name: str) -> types.CellType:
    """Return the closure cell of a free variable."""
    cell: types.CellType = function.__closure__[function.__code__.co_freevars.index(name)]
    return cell


class _Differ:
    def __init__(self, hidden: Hidden, records: ShapeCache | None = None) -> None:
        self._records = records
        self._hidden = hidden
        self._seen: set[tuple[int, int]] = set()
        self._alive: list[Any] = []  # keeps temporaries alive, so their ids are not reused

    def find(self, before: Any, now: Any, path: ObjectPath) -> Iterator[tuple[ObjectPath, Any, Any]]:
        kind = type(before)
        if before is now or (id(before), id(now)) in self._seen:
            return
        if self._records is not None and kind not in ATOMIC and before is not GONE:
            shape = self._records.shape(before)
            if shape is not Shape.OTHER and are_equal(shape, before, now):
                return
        if _have_identical_items(before, now):
            return
        if kind is not type(now) or not self._is_alike(before, now):
            if kind is type(now) and kind in (list, dict):
                self._seen.add((id(before), id(now)))  # updated in place, which covers aliases
            yield path, before, now  # other values are replaced at every path
        elif kind is tuple:
            found = list(self.within(before, now, path))
            if any(len(inner) == len(path) + 1 for inner, _, _ in found):  # an item changed, and tuples are immutable
                yield path, before, now
            else:
                self._seen.add((id(before), id(now)))
                yield from found
        elif kind not in ATOMIC:
            self._seen.add((id(before), id(now)))
            yield from self.within(before, now, path)

    def within(self, before: Any, now: Any, path: ObjectPath) -> Iterator[tuple[ObjectPath, Any, Any]]:
        """Yield the differences between the children of two values."""
        was, is_now = _children(before), _children(now)
        if not was and not is_now:
            return
        self._alive += was, is_now
        hidden = self._hidden(before, now)
        for step in {**was, **is_now}:
            if step[0] == "attribute" and step[1] in hidden:
                continue
            if step[0] == "cell" and step in was and step in is_now:  # report a shared cell only once
                cells = id(_cell(before, step[1])), id(_cell(now, step[1]))
                if cells in self._seen:
                    continue
                self._seen.add(cells)
            yield from self.find(was.get(step, GONE), is_now.get(step, GONE), (*path, step))

    def _is_alike(self, before: Any, now: Any) -> bool:
        """Whether two values of one type are equal, ignoring their children."""
        kind: Any = type(before)
        if kind in ATOMIC:
            return bool(before == now or (before != before and now != now))  # NaN != NaN
        if isinstance(before, type):
            return _is_same_class(before, now)
        if kind in (list, tuple):
            return len(before) == len(now)
        if kind is dict:
            return list(before) == list(now)  # key order is observable
        if kind is types.FunctionType:
            return bool(before.__code__ == now.__code__)
        if kind is types.MethodType:
            return bool(before.__func__.__code__ == now.__func__.__code__)
        if kind.__module__ == "numpy" and kind.__name__ == "ndarray":
            return _is_same_array(before, now)
        if kind.__module__.startswith("numpy.random") and kind.__name__ == "Generator":
            return repr(before.bit_generator.state) == repr(now.bit_generator.state)
        if kind in _STATE_GETTERS:
            return bool(_STATE_GETTERS[kind](before) == _STATE_GETTERS[kind](now))
        if _children(before) or kind.__eq__ is object.__eq__:
            return True
        return _equals(before, now)


def _children(value: Any) -> dict[Step, Any]:
    """Return a value's direct children by path step."""
    kind: Any = type(value)
    if kind in ATOMIC or isinstance(value, type | types.ModuleType):
        return {}
    if kind in (list, tuple):
        return {("item", index): item for index, item in enumerate(value)}
    if kind is dict:
        return {("item", key): item for key, item in list(value.items())}
    if kind is types.FunctionType:
        found = {}
        for name, cell in zip(value.__code__.co_freevars, value.__closure__ or (), strict=True):
            with contextlib.suppress(ValueError):  # a variable without a value yet
                found["cell", name] = cell.cell_contents
        return found
    if kind is types.MethodType:
        return {("owner", None): value.__self__}
    if kind is functools.partial:
        held = {"func": value.func, "args": value.args, "keywords": value.keywords}
        return {("attribute", name): item for name, item in held.items()}
    # Take a snapshot, because another thread may be mutating the program.
    found = {("attribute", name): item for name, item in list(getattr(value, "__dict__", {}).items())}
    for slot in slots_of(kind):
        with contextlib.suppress(AttributeError):  # the slot is unset
            found["attribute", slot.__name__] = slot.__get__(value)
    return found


def _have_identical_items(before: Any, now: Any) -> bool:
    """Whether two lists or dicts hold identical objects; a fast path for large ones."""
    if type(before) is type(now) is list:
        return len(before) == len(now) and all(map(is_, before, now))
    if type(before) is type(now) is dict:
        return len(before) == len(now) and all(map(is_, before, now)) and all(map(is_, before.values(), now.values()))
    return False


def _are_same(before: Any, now: Any) -> bool:
    return next(_Differ(lambda *_: frozenset()).find(before, now, ()), None) is None


def _is_same_class(before: Any, now: Any) -> bool:
    """Compare classes by qualified name, and by `equals` for DSPy signatures."""
    if (before.__module__, before.__qualname__) != (now.__module__, now.__qualname__):
        return False
    equals = getattr(before, "equals", None)
    return bool(equals(now)) if callable(equals) else True


def _is_same_array(before: Any, now: Any) -> bool:
    if before.shape != now.shape or before.dtype != now.dtype:
        return False
    mapped = untouched(before)
    if mapped is not None and mapped is untouched(now):
        return True
    return bool(before.tolist() == now.tolist() if before.dtype.hasobject else before.tobytes() == now.tobytes())


def _equals(before: Any, now: Any) -> bool:
    try:
        return bool(before == now)
    except Exception:  # a library's __eq__ may raise
        return False
