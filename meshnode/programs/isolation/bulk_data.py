"""Fast path for copying and comparing bulk data in a program: documents, examples, large tables.

It applies to nested lists, dicts and simple objects with immutable leaves and no aliasing. Aliasing is detected once,
from reference counts, because a built program never changes.
"""

from __future__ import annotations

import enum
import sys
from collections.abc import Callable
from typing import Any

#: Immutable types that contain no other objects.
ATOMIC = frozenset({type(None), bool, int, float, complex, str, bytes, range, type, type(len)})


def _references(items: Any) -> int:
    for item in items:
        return sys.getrefcount(item)
    return 0


_ONE = _references([[]])  # refcount of an unaliased item; depends on the Python version


class Shape(enum.IntEnum):
    """The structure of a value. OTHER: unsupported or aliased."""

    OTHER = 0
    FLAT = 1  # a list or dict of immutable values: a shallow copy suffices
    PLAIN = 2  # nested lists and dicts: == suffices
    RECORD = 3  # an object whose attributes are plain
    TABLE = 4  # lists and dicts that hold records


_COMPARED = (Shape.FLAT, Shape.PLAIN)


class ShapeCache:
    """Caches the shapes of one program's values.

    is_record: whether a class's state is only its `__dict__`. shared: the cache of a program that shares values with
    this one.
    """

    def __init__(self, is_record: Callable[[type], bool], shared: ShapeCache | None = None) -> None:
        self._is_record = is_record
        self._shared = shared
        self._shapes: dict[int, Shape] = {}  # by the values' ids: they live as long as the program

    def shape(self, value: Any) -> Shape:
        """Return a value's shape. It must belong to the program, because results are cached by id."""
        known = self._known(id(value))
        return self._classify(value) if known is None else known

    def _known(self, number: int) -> Shape | None:
        known = self._shapes.get(number)
        return self._shared._known(number) if known is None and self._shared is not None else known

    def _classify(self, value: Any) -> Shape:
        kind = type(value)
        if kind in (tuple, frozenset) and ATOMIC.issuperset(map(type, value)):
            return Shape.PLAIN
        self._shapes[id(value)] = Shape.OTHER  # provisional, in case the value contains itself
        if kind is list:
            shape = self._classify_items(value)
        elif kind is dict:
            shape = self._classify_items(value.values()) if ATOMIC.issuperset(map(type, value)) else Shape.OTHER
        elif self._is_record(kind):
            shape = Shape.RECORD if self._classify_items(vars(value).values()) in _COMPARED else Shape.OTHER
        else:
            shape = Shape.OTHER
        self._shapes[id(value)] = shape
        return shape

    def _classify_items(self, items: Any) -> Shape:
        found = Shape.FLAT
        for item in items:
            if type(item) in ATOMIC:
                continue
            shape = self.shape(item)
            if shape is Shape.OTHER or (sys.getrefcount(item) > _ONE and type(item) is not tuple):
                return Shape.OTHER
            found = Shape.TABLE if shape not in _COMPARED or found is Shape.TABLE else Shape.PLAIN
        return found


def copied(value: Any) -> Any:
    """A copy of a value whose shape is not OTHER."""
    kind = type(value)
    if kind is list and ATOMIC.issuperset(map(type, value)):
        return value.copy()
    if kind is list:
        return [item if type(item) in ATOMIC else copied(item) for item in value]
    if kind is dict:
        return {key: item if type(item) in ATOMIC else copied(item) for key, item in value.items()}
    if kind in ATOMIC or kind in (tuple, frozenset):
        return value
    made = object.__new__(kind)
    object.__setattr__(made, "__dict__", copied(vars(value)))
    return made


def are_equal(shape: Shape, before: Any, now: Any) -> bool:
    """Compare two values whose shape is not OTHER."""
    if type(before) is not type(now):
        return False
    if shape in _COMPARED:
        return bool(before == now)
    if shape is Shape.RECORD:
        return bool(vars(before) == vars(now))
    if type(before) is list:
        return len(before) == len(now) and all(map(_are_items_equal, before, now))
    return before.keys() == now.keys() and all(map(_are_items_equal, before.values(), now.values()))


def _are_items_equal(before: Any, now: Any) -> bool:
    if before is now:
        return True
    if type(before) in (list, dict):
        return are_equal(Shape.TABLE, before, now)
    if type(before) is not type(now):
        return False
    is_object = type(before) not in ATOMIC and type(before) not in (tuple, frozenset)
    return bool(vars(before) == vars(now) if is_object else before == now)
