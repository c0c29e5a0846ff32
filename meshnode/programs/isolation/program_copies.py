"""Copies a built program for each call, so that no data leaks between callers.

Mutable data is copied: containers, the program's own objects, closures and numpy arrays. Immutable, uncopyable and
library objects (connections, locks, language models) are shared. Arrays of at least `LARGE` bytes are mapped
copy-on-write.

    built = Built(program, home="app")
    built.fresh()              a copy for one call
    built.variant(change)      a modified program that shares everything `change` leaves alone

A class is the program's own if it is defined in the package `package`, or outside the standard library and installed
packages. `register_copied_classes` registers others. Objects with `__del__` are shared, because they must be closed
only once.
"""

from __future__ import annotations

import contextlib
import copy
import enum
import functools
import io
import itertools
import random
import sys
import types
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from operator import is_
from typing import Any

from meshnode.core import user_types
from meshnode.programs.isolation.bulk_data import ATOMIC, Shape, ShapeCache, copied
from meshnode.programs.isolation.copy_on_write_arrays import SharedArray, share
from meshnode.programs.isolation.random_generators import copied_generators, is_unseeded

LARGE = 1024 * 1024  # minimum size in bytes for copy-on-write mapping

_INSTALLED = ("/site-packages", "/dist-packages", "\\site-packages")
_HEAP_TYPE = 1 << 9  # Py_TPFLAGS_HEAPTYPE: a class created at run time

_copied_also: set[type] = {types.SimpleNamespace}


def register_copied_classes(*kinds: type) -> None:
    """Register library classes whose instances are copied instead of shared."""
    _copied_also.update(kinds)
    _copier_for.cache_clear()


class Built:
    """The read-only original of a program. package: the package that builds it.

    is_changeless: it has no mutable state, so `fresh` need not copy.
    shares_objects: its copies have an object in common that may be mutable.
    """

    _origin: Built
    shares_objects = True

    def __init__(self, made: Any, *, package: str = "") -> None:
        self.package = package.partition(".")[0]
        self.arrays: dict[int, tuple[Any, SharedArray]] = {}  # (array in the program, storage) by array id
        self.records: ShapeCache | None = None  # empty: cached facts about `made` are invalid once it is freed
        self.program = _Copier(self, maps=True).copy(made)
        self._look_for_records(None)
        copier = _Copier(self)
        self.is_changeless = copier.copy(self.program) is self.program
        self.shares_objects = copier.has_shared

    def fresh(self) -> Any:
        """Return an isolated copy of the program for one call."""
        return self.program if self.is_changeless else _Copier(self).copy(self.program)

    def variant(self, change: Callable[[Any], None], *parts: type) -> Built:
        """Return a variant modified by `change`, which may only set attributes on instances of `parts`.

        Everything that does not refer to such an instance stays shared.
        """
        program = _Copier(self, only=parts).copy(self.program)
        change(program)
        return self.around(program)

    def around(self, program: Any) -> Built:
        """Wrap a program that contains this one or parts of it, keeping large arrays shared."""
        made = object.__new__(Built)
        made.package, made.arrays, made.is_changeless = self.package, self.arrays, False
        made.program = program
        made._origin = self  # keeps the shared objects alive
        made._look_for_records(self.records)
        return made

    def _look_for_records(self, shared: ShapeCache | None) -> None:
        def is_record(kind: Any) -> bool:
            return _copier_for(kind, self.package) is _Copier.copy_object and not slots_of(kind)

        self.records = ShapeCache(is_record, shared)


class _Copier:
    """One deep copy operation, which preserves aliasing.

    maps: move large arrays to shared storage. only: copy just instances of these classes and their referrers.
    """

    def __init__(self, built: Built, *, maps: bool = False, only: tuple[type, ...] = ()) -> None:
        self._built = built
        self._maps = maps
        self._only = only
        self._memo: dict[int, Any] = {}
        self._alive: list[Any] = []  # keeps temporaries alive, so their ids are not reused
        self._records = built.records
        self.has_shared = False

    def copy(self, value: Any) -> Any:
        kind: Any = type(value)
        if kind in ATOMIC:
            return value
        if id(value) in self._memo:
            return self._memo[id(value)]
        how = _copier_for(kind, self._built.package)
        if how is None:
            self.has_shared = True
            return value
        if self._records is not None and how in _OF_RECORDS:
            shape = self._records.shape(value)
            if shape in (Shape.FLAT, Shape.PLAIN) and self._only:
                return value
            if shape is not Shape.OTHER and not self._only:
                made = self._memo[id(value)] = value.copy() if shape is Shape.FLAT else copied(value)
                return made
        made = self._memo[id(value)] = how(self, value)
        return made

    def copy_list(self, value: list[Any]) -> Any:
        made: list[Any] = []
        self._memo[id(value)] = made
        made.extend(map(self.copy, value))
        return value if self._only and all(map(is_, made, value)) else made

    def copy_dict(self, value: dict[Any, Any]) -> Any:
        made: dict[Any, Any] = {}
        self._memo[id(value)] = made
        made.update((self.copy(key), self.copy(item)) for key, item in value.items())
        is_same = self._only and all(map(is_, made, value)) and all(map(is_, made.values(), value.values()))
        return value if is_same else made

    def copy_set(self, value: Any) -> Any:
        if ATOMIC.issuperset(map(type, value)):
            return value if self._only or type(value) is frozenset else value.copy()
        return type(value)(map(self.copy, value))

    def copy_tuple(self, value: tuple[Any, ...]) -> Any:
        items = [self.copy(item) for item in value]
        if id(value) in self._memo:  # it contains itself through a list
            return self._memo[id(value)]
        return value if all(map(is_, items, value)) else tuple(items)

    def copy_function(self, value: types.FunctionType) -> Any:
        """Copy a function with its closure and defaults."""
        if value.__closure__ is None:
            held = [*(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values(), *value.__dict__.values()]
            if all(self.copy(item) is item for item in held):
                return value
        cells = tuple(self._memo.setdefault(id(cell), types.CellType()) for cell in value.__closure__ or ())
        made = types.FunctionType(value.__code__, value.__globals__, value.__name__, None, cells)
        self._memo[id(value)] = made
        functools.update_wrapper(made, value, updated=())
        if "__wrapped__" not in value.__dict__:
            del made.__wrapped__  # type: ignore[attr-defined]  # update_wrapper has set it
        made.__defaults__ = self.copy(value.__defaults__)
        made.__kwdefaults__ = self.copy(value.__kwdefaults__)
        made.__dict__.update((name, self.copy(item)) for name, item in value.__dict__.items())
        for new, cell in zip(cells, value.__closure__ or (), strict=True):
            with contextlib.suppress(ValueError):  # a variable without a value yet
                new.cell_contents = self.copy(cell.cell_contents)
        return made

    def copy_method(self, value: types.MethodType) -> Any:
        owner, function = self.copy(value.__self__), self.copy(value.__func__)
        return value if owner is value.__self__ and function is value.__func__ else types.MethodType(function, owner)

    def copy_partial(self, value: functools.partial[Any]) -> Any:
        function, args, kwargs = self.copy(value.func), self.copy(value.args), self.copy(value.keywords)
        return functools.partial(function, *args, **kwargs)

    def copy_array(self, value: Any) -> Any:
        if self._only or not value.flags.writeable:
            return value
        known = self._built.arrays.get(id(value))
        if known is not None:
            return known[1].map()
        if self._maps and value.nbytes >= LARGE and not value.dtype.hasobject:
            shared = share(value)
            made = shared.map()
            self._built.arrays[id(made)] = made, shared
            return made
        return value.copy(order="K")

    def copy_object(self, value: Any) -> Any:
        """Copy a pure-Python object's `__dict__` and slots."""
        kind: Any = type(value)
        made = object.__new__(kind)
        self._memo[id(value)] = made
        attributes = getattr(value, "__dict__", None)
        is_same = True
        if attributes:
            copied = {name: self.copy(item) for name, item in attributes.items()}
            is_same = all(map(is_, copied.values(), attributes.values()))
            made.__dict__.update(copied)
        for slot in slots_of(kind):
            with contextlib.suppress(AttributeError):  # the slot is unset
                held = slot.__get__(value)
                copied_held = self.copy(held)
                is_same &= copied_held is held
                slot.__set__(made, copied_held)
        return value if self._only and is_same and not isinstance(value, self._only) else made

    def copy_by_deepcopy(self, value: Any) -> Any:
        return value if self._only else copy.deepcopy(value, self._memo)

    def copy_generator(self, value: Any) -> Any:
        if self._only or is_unseeded(value):
            return value
        made = copy.deepcopy(value)
        if not self._maps and (pairs := copied_generators.get()) is not None:
            pairs.append((value, made))
        return made

    def copy_count(self, value: Any) -> Any:
        return value if self._only else user_types.make(*user_types.take(value) or ("", None))

    def copy_by_reduction(self, value: Any) -> Any:
        """Copy through `__reduce_ex__`, for built-in types and their subclasses."""
        if self._only:
            return value
        reduced = value.__reduce_ex__(4)
        self._alive.append(reduced)
        records, self._records = self._records, None  # temporaries must not enter the shape cache
        parts: tuple[Any, ...] = (*reduced, None, None, None)
        make, args, state, items, pairs = parts[:5]
        made = make(*map(self.copy, args))
        self._memo[id(value)] = made
        if state is not None:
            state = self.copy(state)
            self._alive.append(state)
            if hasattr(made, "__setstate__"):
                made.__setstate__(state)
            else:
                of_dict, of_slots = state if isinstance(state, tuple) and len(state) == 2 else (state, None)
                made.__dict__.update(of_dict or {})
                for name, item in (of_slots or {}).items():
                    setattr(made, name, item)
        for item in items or ():
            made.append(self.copy(item))
        for key, item in pairs or ():
            made[self.copy(key)] = self.copy(item)
        self._records = records
        return made


_OF_RECORDS = (_Copier.copy_list, _Copier.copy_dict, _Copier.copy_object)
_BY_TYPE: dict[type, Callable[[_Copier, Any], Any]] = {
    list: _Copier.copy_list,
    dict: _Copier.copy_dict,
    set: _Copier.copy_set,
    frozenset: _Copier.copy_set,
    tuple: _Copier.copy_tuple,
    types.FunctionType: _Copier.copy_function,
    types.MethodType: _Copier.copy_method,
    functools.partial: _Copier.copy_partial,
    itertools.count: _Copier.copy_count,
    random.Random: _Copier.copy_generator,
    **dict.fromkeys(
        (OrderedDict, defaultdict, Counter, deque, bytearray, io.StringIO, io.BytesIO),
        _Copier.copy_by_reduction,
    ),
}


@functools.lru_cache(maxsize=10_000)
def _copier_for(kind: Any, package: str) -> Callable[[_Copier, Any], Any] | None:
    """Return the copy function for a class, or None if its instances are shared."""
    if kind in _BY_TYPE:
        return _BY_TYPE[kind]
    if kind.__module__ == "numpy" and kind.__name__ == "ndarray":
        return _Copier.copy_array
    if kind.__module__.startswith("numpy.random") and kind.__name__ == "Generator":
        return _Copier.copy_generator
    if issubclass(kind, type | BaseException) or hasattr(kind, "__del__"):
        return None
    is_data = issubclass(kind, tuple(_copied_also)) or user_types.is_data(kind)
    if issubclass(kind, enum.Enum) or not (is_data or _is_own(kind.__module__, package)):
        return None
    if not all(base.__flags__ & _HEAP_TYPE for base in kind.__mro__[:-1]):
        return _Copier.copy_by_reduction
    if hasattr(kind, "__deepcopy__") and not is_data:
        return _Copier.copy_by_deepcopy
    return _Copier.copy_object


@functools.cache
def slots_of(kind: Any) -> list[Any]:
    """Return the slot descriptors of a class and its bases."""
    slots = (slot for base in kind.__mro__ for slot in vars(base).values())
    return [slot for slot in slots if isinstance(slot, types.MemberDescriptorType)]


def is_user_module(module: str) -> bool:
    """Return whether a module is neither part of the standard library nor installed."""
    return _is_own(module, "")


def _is_own(module: str, package: str) -> bool:
    """Whether a module is user code or belongs to the package `package`."""
    root = module.partition(".")[0]
    if root in sys.stdlib_module_names or root in ("meshnode", "channels", "consensus"):
        return False
    if root == package or root == "__main__":
        return True
    found = sys.modules.get(root)
    places = [getattr(found, "__file__", None) or "", *map(str, getattr(found, "__path__", ()))]
    return not any(part in place for place in places for part in _INSTALLED)
