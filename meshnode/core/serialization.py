"""Serializes user values as MessagePack with extension types. Errors name the path of an unsupported value.

    None, bool, int, float, str, bytes, list, dict     native MessagePack
    ext 1   datetime        ISO 8601, naive or with its offset (the zone name is lost)
    ext 2   date            ISO 8601
    ext 3   time            ISO 8601
    ext 4   timedelta       MessagePack array: days, seconds, microseconds
    ext 5   Decimal         its string form
    ext 6   complex         two big-endian doubles: real, imaginary
    ext 7   int             beyond 64 bits: big-endian, two's complement
    ext 8   tuple           MessagePack array
    ext 9   set             MessagePack array, in any order
    ext 10  frozenset       MessagePack array, in any order
    ext 11  UUID            16 bytes
    ext 12  numpy.ndarray   MessagePack array: dtype as in its `.str`, shape, the items in C order
    ext 13  any other type  MessagePack array: type name, content; see `meshnode.core.user_types`
    ext -1  timestamp       native; read as a datetime in UTC, never written

Subclasses decode as their base type: OrderedDict as dict, StrEnum as str, a named tuple as tuple, a numpy scalar as a
number, and bytearray and memoryview as bytes. Strings keep lone surrogates, which occur in file names. There is no
pickle, so decoding never runs code from the sender.
"""

from __future__ import annotations

import math
import struct
import sys
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

import msgpack  # type: ignore[import-untyped]  # it ships no types
import msgspec

from meshnode.core import user_types
from meshnode.errors import InvalidInput, TooLarge

MAX_BYTES = 64 * 1024 * 1024
MAX_DEPTH = 64

_SUPPORTED_TYPES = (
    "None, bool, numbers, str, bytes, list, dict, tuple, set, dates and times, Decimal, UUID, a numpy "
    "array, a dataclass, a pydantic model or an enum, or register its type (meshnode.register)"
)
_DATETIME, _DATE, _TIME, _TIMEDELTA, _DECIMAL, _COMPLEX, _INT, _TUPLE, _SET, _FROZENSET, _UUID, _ARRAY = range(1, 13)
_OBJECT = 13
_COMPLEX_PARTS = struct.Struct(">dd")
_ARRAY_KINDS = frozenset("biufcmM")  # numbers, booleans, durations, dates: no objects, no structures
_CONTAINERS = frozenset({list, dict, tuple, set, frozenset})
# Counting the bytes that can start a map, array or extension gives an upper bound on depth (strings contain them too).
# For long data, walking the value is faster.
_COUNTED_BYTES = 512
_OPENING_BYTES = bytes((*range(0x80, 0xA0), 0xC7, 0xC8, 0xC9, *range(0xD4, 0xD9), *range(0xDC, 0xE0)))

_check_structure = msgspec.msgpack.Decoder(msgspec.Raw).decode

# Most values contain only native MessagePack types and take a fast path in C, in a fifth of the time. Anything else
# falls back to the slow path, which also produces the error messages.
_SIMPLE = frozenset({bytes, str, int, float, bool, type(None)})
_pack_simple = msgspec.msgpack.Encoder().encode
_packers: list[Callable[[Any], bytes]] = []  # idle packers; each handles one value at a time
#: A packer's initial buffer. Allocating the default 256 KiB takes longer than packing.
_BUFFER_BYTES = 4096
#: Packers whose buffer grew beyond this are discarded.
_KEEP_BYTES = 256 * 1024
#: Smaller data skips the structure check: its headers cannot make the decoder allocate much.
_SMALL_BYTES = 4096
#: For dicts up to this size, checking each field's type is faster than the general path.
_SMALL_DICT_SIZE = 16


def _pack_plain(value: Any) -> bytes | None:
    """Pack a value of native types, or return None if it needs the slow path."""
    try:
        packer = _packers.pop()
    except IndexError:
        packer = msgpack.Packer(strict_types=True, buf_size=_BUFFER_BYTES).pack
    try:
        data = packer(value)
    except Exception:  # other types, lone surrogates, integers over 64 bits, or deep nesting
        data = None
    if data is None or len(data) <= _KEEP_BYTES:
        _packers.append(packer)
    return data


class _NotSerializable(Exception):
    def __init__(self, value: object, why: str = "") -> None:
        super().__init__(why)
        self.value = value
        self.why = why


def pack(value: Any, *, name: str = "value") -> bytes:
    """Serialize a value. `name` labels it in error messages.

    Raises InvalidInput with the path of an unsupported value, e.g. `args.items[3].x`, and TooLarge above `MAX_BYTES`.
    """
    kind = type(value)
    is_simple = kind in _SIMPLE
    if kind is dict and len(value) <= _SMALL_DICT_SIZE:
        for key, item in value.items():
            if type(key) is not str or type(item) not in _SIMPLE:
                break
        else:
            is_simple = True
    if is_simple:
        try:
            data = _pack_simple(value)
            if len(data) <= MAX_BYTES:
                return data
        except UnicodeEncodeError, OverflowError:
            pass  # lone surrogates and integers over 64 bits take the slow path
    elif (plain := _pack_plain(value)) is not None and len(plain) <= MAX_BYTES and not _is_deep(plain, value):
        return plain
    try:
        data = _pack(value, 0)
    except _NotSerializable as error:
        path = _find(value, error.value, name)
        culprit = type(error.value).__name__
        raise InvalidInput(
            f"{path}: {error.why or f'a {culprit} cannot be serialized; send {_SUPPORTED_TYPES}'}"
        ) from None
    except (
        ValueError,
        OverflowError,
        RecursionError,
    ) as error:  # msgpack's nesting and length limits
        raise InvalidInput(f"{name}: {_too_deep(error)}") from None
    if len(data) > MAX_BYTES:
        raise TooLarge(f"{name}: {len(data)} bytes packed, the limit is {MAX_BYTES}; send a smaller value")
    if _is_deep(data, value):
        raise InvalidInput(f"{name}: nested deeper than {MAX_DEPTH}; flatten it")
    return data


def unpack(data: bytes) -> Any:
    """Deserialize a value. Raises InvalidInput for malformed data, and TooLarge above `MAX_BYTES`."""
    size = len(data)
    if size > MAX_BYTES:
        raise TooLarge(f"received a packed value of {size} bytes, the limit is {MAX_BYTES}; send a smaller value")
    try:
        if size > _SMALL_BYTES:
            _check_structure(data)
        value = _unpack_plain(data)
        kind = type(value)
        if kind in _SIMPLE:
            return value
        if kind is dict and len(value) <= _SMALL_DICT_SIZE:
            for item in value.values():
                if type(item) not in _SIMPLE:
                    break
            else:
                return value
        if not _is_deep(data, value):
            return value
    except InvalidInput:
        raise
    except Exception:  # noqa: S110 - the slow path handles lone surrogates and reports malformed data
        pass
    try:
        value = _unpack(data, 0)
    except InvalidInput:
        raise
    except Exception as error:  # untrusted bytes: any decoder failure is the sender's error
        raise InvalidInput(f"not a packed value ({error or type(error).__name__})") from None
    if _is_deep(data, value):
        raise InvalidInput(f"a packed value is nested deeper than {MAX_DEPTH}")
    return value


def _pack(value: Any, level: int) -> bytes:
    packed: bytes = msgpack.packb(
        value, default=_DEFAULTS[level], strict_types=True, unicode_errors="surrogatepass", buf_size=_BUFFER_BYTES
    )
    return packed


def _unpack(data: bytes | memoryview, level: int) -> Any:
    # Validate first: msgpack would allocate for a header that claims more items than follow.
    _check_structure(data)
    return msgpack.unpackb(
        data, ext_hook=_HOOKS[level], strict_map_key=False, unicode_errors="surrogatepass", timestamp=3
    )


def _make_default(level: int) -> Callable[[Any], Any]:
    def default(value: Any) -> Any:
        kind = type(value)
        if kind is tuple:
            return msgpack.ExtType(_TUPLE, _pack(list(value), level + 1))
        if kind is set or kind is frozenset:
            return msgpack.ExtType(_SET if kind is set else _FROZENSET, _pack(list(value), level + 1))
        encode = _ENCODERS.get(kind)
        if encode is not None:
            return msgpack.ExtType(*encode(value))
        return _plain(value, level)

    return default


def _make_hook(level: int) -> Callable[[int, bytes | memoryview], Any]:
    def hook(code: int, data: bytes | memoryview) -> Any:
        if code in _NESTED:
            items = _unpack(data, level + 1)
            if type(items) is not list:
                raise ValueError(f"MessagePack extension {code} must hold an array")
            return _NESTED[code](items)
        decode = _DECODERS.get(code)
        if decode is None:
            raise ValueError(f"extension {code} is not known here; run the same version of meshnode")
        return decode(bytes(data))

    return hook


def _raise_too_deep(*_: Any) -> Any:
    raise ValueError(f"nested deeper than {MAX_DEPTH}")


def _plain(value: Any, level: int) -> Any:
    """Convert a subclass or numpy value to its base type, and encode any other object as a user type."""
    if user_types.is_registered(type(value)):
        return _from_object(value, level)
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, int):
        whole = int.__int__(value)
        return whole if -(2**63) <= whole < 2**64 else msgpack.ExtType(*_from_int(whole))
    if isinstance(value, float):
        return float.__float__(value)
    if isinstance(value, dict):
        return dict(value)
    if isinstance(value, list):
        return list(value)
    if isinstance(value, tuple):
        return msgpack.ExtType(_TUPLE, _pack(list(value), level + 1))
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    if isinstance(value, datetime):
        return msgpack.ExtType(*_from_datetime(value))
    numpy = sys.modules.get("numpy")  # already imported if this is a numpy value
    if numpy is not None:
        if isinstance(value, numpy.ndarray):
            return msgpack.ExtType(*_from_array(value))
        if isinstance(value, numpy.generic):
            plain = value.item()
            if not isinstance(plain, numpy.generic):
                encode = _ENCODERS.get(type(plain))
                return msgpack.ExtType(*encode(plain)) if encode is not None and type(plain) is not int else plain
    return _from_object(value, level)


def _from_object(value: Any, level: int) -> Any:
    taken = user_types.take(value)
    if taken is None:
        raise _NotSerializable(value)
    return msgpack.ExtType(_OBJECT, _pack(list(taken), level + 1))


def _to_object(parts: list[Any]) -> Any:
    name, held = parts
    if type(name) is not str:
        raise ValueError("object has no type name")
    return user_types.make(name, held)


def _from_datetime(value: datetime) -> tuple[int, bytes]:
    return _DATETIME, datetime.isoformat(value).encode()


def _from_int(value: int) -> tuple[int, bytes]:
    return _INT, value.to_bytes(value.bit_length() // 8 + 1, "big", signed=True)


def _from_array(value: Any) -> tuple[int, bytes]:
    if value.dtype.kind not in _ARRAY_KINDS:
        raise _NotSerializable(
            value, f"an array of {value.dtype} cannot be serialized; send numbers, or a list (`.tolist()`)"
        )
    parts = [value.dtype.str, list(value.shape), value.tobytes()]
    return _ARRAY, msgpack.packb(parts)


def _to_array(data: bytes) -> Any:
    dtype_text, shape, items = msgpack.unpackb(data)
    try:
        import numpy
    except ImportError:
        raise InvalidInput("received a numpy array, but numpy is not installed; run `pip install numpy`") from None
    if type(items) is not bytes or type(dtype_text) is not str or dtype_text[1:2] not in _ARRAY_KINDS:
        raise ValueError(f"unsupported array type {dtype_text!r}")
    dtype = numpy.dtype(dtype_text)
    if dtype.kind not in _ARRAY_KINDS or dtype.itemsize * math.prod(shape) != len(items):
        raise ValueError(f"the shape of a {dtype_text!r} array does not match its size")
    return numpy.frombuffer(items, dtype=dtype).reshape(shape).copy()  # copy to make it writable


def _to_timedelta(data: bytes) -> timedelta:
    days, seconds, microseconds = msgpack.unpackb(data)
    return timedelta(days, seconds, microseconds)


def _to_int(data: bytes) -> int:
    return int.from_bytes(data, "big", signed=True)


_ENCODERS: dict[type, Callable[[Any], tuple[int, bytes]]] = {
    datetime: _from_datetime,
    date: lambda value: (_DATE, value.isoformat().encode()),
    time: lambda value: (_TIME, value.isoformat().encode()),
    timedelta: lambda value: (_TIMEDELTA, msgpack.packb([value.days, value.seconds, value.microseconds])),
    Decimal: lambda value: (_DECIMAL, str(value).encode()),
    complex: lambda value: (_COMPLEX, _COMPLEX_PARTS.pack(value.real, value.imag)),
    int: _from_int,  # only reached beyond 64 bits
    UUID: lambda value: (_UUID, value.bytes),
}
_DECODERS: dict[int, Callable[[bytes], Any]] = {
    _DATETIME: lambda data: datetime.fromisoformat(data.decode("ascii")),
    _DATE: lambda data: date.fromisoformat(data.decode("ascii")),
    _TIME: lambda data: time.fromisoformat(data.decode("ascii")),
    _TIMEDELTA: _to_timedelta,
    _DECIMAL: lambda data: Decimal(data.decode("ascii")),
    _COMPLEX: lambda data: complex(*_COMPLEX_PARTS.unpack(data)),
    _INT: _to_int,
    _UUID: lambda data: UUID(bytes=data),
    _ARRAY: _to_array,
}
_NESTED: dict[int, Callable[[list[Any]], Any]] = {
    _TUPLE: tuple,
    _SET: set,
    _FROZENSET: frozenset,
    _OBJECT: _to_object,
}
# One hook per level tracks the depth without state; the last hook enforces the limit.
_DEFAULTS = [*map(_make_default, range(MAX_DEPTH)), _raise_too_deep]
_HOOKS = [*map(_make_hook, range(MAX_DEPTH)), _raise_too_deep]
_unpack_plain = msgspec.msgpack.Decoder(ext_hook=_HOOKS[0]).decode


def _is_deep(data: bytes, value: Any) -> bool:
    """Return whether containers nest deeper than MAX_DEPTH, usually without walking the value."""
    size = len(data)
    if size <= MAX_DEPTH:
        return False
    if size <= _COUNTED_BYTES and size - len(data.translate(None, _OPENING_BYTES)) <= MAX_DEPTH:
        return False  # fewer containers than levels allowed
    level = [value]
    for _ in range(MAX_DEPTH):
        level = [inner for container in level for inner in _containers_in(container)]
        if not level:
            return False
    return True


def _containers_in(value: Any) -> list[Any]:
    """Return the non-empty containers directly inside a value."""
    if type(value) not in _CONTAINERS:
        return []
    items = value.values() if type(value) is dict else value
    if _SIMPLE.issuperset(map(type, items)):
        return []
    return [item for item in items if type(item) in _CONTAINERS and item]


def _find(value: Any, culprit: object, path: str) -> str:
    """Return the path of `culprit` within `value`, or `path` if it is not found."""
    todo: list[tuple[Any, str]] = [(value, path)]
    seen: set[int] = set()
    while todo:
        here, where = todo.pop()
        if here is culprit:
            return where
        if id(here) in seen:
            continue
        seen.add(id(here))
        if isinstance(here, dict):
            for key, item in here.items():
                if key is culprit:
                    return f"a key of {where}"
                step = f".{key}" if isinstance(key, str) and key.isidentifier() else f"[{key!r}]"
                todo.append((item, where + step))
        elif isinstance(here, list | tuple):
            todo += [(item, f"{where}[{index}]") for index, item in enumerate(here)]
        elif isinstance(here, set | frozenset):
            todo += [(item, f"an item of {where}") for item in here]
        elif (taken := user_types.take(here)) is not None:
            todo.append((taken[1], where))
    return path


def _too_deep(error: Exception) -> str:
    text = str(error)
    if "recursion" in text or "nested" in text:
        return f"nested deeper than {MAX_DEPTH}, or it contains itself; flatten it"
    return text
