"""Preserves the exact type of values that `meshnode.core.serialization` would reduce to a base type.

OrderedDict, Counter, defaultdict    their items in order, plus a defaultdict's built-in factory
set, frozenset of objects            their items; only `codec.encode_for_metric` writes them
numpy scalars                        a zero-dimensional array
numpy random generators              their bit generator and state
"""

from __future__ import annotations

import sys
from collections import Counter, OrderedDict, defaultdict
from typing import Any

from meshnode.core.user_types import StandIn
from meshnode.errors import InvalidInput

_FACTORIES: dict[str, Any] = {kind.__name__: kind for kind in (int, float, str, bool, list, dict, set, tuple)}
_DICTS: dict[str, Any] = {"OrderedDict": OrderedDict, "Counter": Counter}
_SETS: dict[str, Any] = {"set": set, "frozenset": frozenset}
_SCALAR = "numpy scalar"
_GENERATOR = "numpy generator"
_BITS = frozenset({"PCG64", "PCG64DXSM", "MT19937", "Philox", "SFC64"})


def take(value: Any) -> tuple[str, Any] | None:
    """Decompose an object into (type name, contents), or return None for other types."""
    kind = type(value)
    if _DICTS.get(kind.__name__) is kind:
        return kind.__name__, [[key, item] for key, item in value.items()]
    if kind is defaultdict:
        factory = value.default_factory
        if factory is None or _FACTORIES.get(getattr(factory, "__name__", "")) is factory:
            return "defaultdict", [factory and factory.__name__, [[key, item] for key, item in value.items()]]
    numpy = sys.modules.get("numpy")  # already imported if this is a numpy value
    if numpy is not None and isinstance(value, numpy.generic) and value.dtype.kind in "biufcmM":
        return _SCALAR, numpy.asarray(value)
    if kind.__module__.startswith("numpy.random") and kind.__name__ == "Generator":
        bits = value.bit_generator
        return (_GENERATOR, [type(bits).__name__, bits.state]) if type(bits).__name__ in _BITS else None
    return None


def make(name: str, contents: Any) -> Any:
    """Reverse `take`. Return None for an unknown name; raise InvalidInput for malformed contents."""
    try:
        if name in _DICTS:
            result = _DICTS[name]()
            result.update(OrderedDict(contents))
            return result
        if name == "defaultdict":
            factory, items = contents
            return defaultdict(None if factory is None else _FACTORIES[factory], items)
        if name in _SETS and not any(isinstance(item, StandIn) for item in contents):
            return _SETS[name](contents)
        if name == _SCALAR:
            return contents[()]
        if name == _GENERATOR and contents[0] in _BITS:
            from numpy import random

            bits = getattr(random, contents[0])()
            bits.state = contents[1]
            return random.Generator(bits)
    except (TypeError, ValueError, KeyError, IndexError) as error:
        raise InvalidInput(f"invalid {name}: {type(error).__name__}: {error}") from None
    return None
