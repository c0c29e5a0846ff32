"""Nested data decodes identically regardless of Python version and call stack depth."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from consensus import nested_msgpack
from consensus.nested_msgpack import KNOWN_NESTING, MALFORMED, MAX_NESTING, decode, is_too_deep
from consensus.raft.configuration import Configuration
from consensus.raft.messages import configuration_entry, configuration_of


class Known(msgspec.Struct, array_like=True):
    name: str
    parts: list[int]


decoder = msgspec.msgpack.Decoder(Known)


def with_more(more: bytes) -> bytes:
    """A Known as a later version might write it, with one field more."""
    return b"\x93" + msgspec.msgpack.encode(Known("a", [1, 2]))[1:] + more


def arrays(levels: int) -> bytes:
    return b"\x91" * levels + b"\xc0"


@pytest.mark.parametrize("levels", [1, KNOWN_NESTING, KNOWN_NESTING + 1, 999, MAX_NESTING - 1])
def test_deeply_nested_unknown_fields_are_skipped(levels: int) -> None:
    assert decode(decoder, with_more(arrays(levels))) == Known("a", [1, 2])
    assert not is_too_deep(with_more(arrays(levels)))


def test_nesting_above_the_limit_is_malformed() -> None:
    data = with_more(arrays(MAX_NESTING))
    assert is_too_deep(data)
    with pytest.raises(MALFORMED):
        decode(decoder, data)


def test_decoding_is_independent_of_stack_depth() -> None:
    def deeper(left: int) -> Known:
        return deeper(left - 1) if left else decode(decoder, with_more(arrays(5000)))

    assert deeper(800) == Known("a", [1, 2])


def test_configuration_entries_use_the_same_decoder() -> None:
    entry = configuration_entry(1, Configuration(voters=("a", "b")))
    known = bytes([entry.data[0] + 1]) + entry.data[1:]
    later = msgspec.structs.replace(entry, data=known + arrays(5000))
    assert configuration_of(later) == configuration_of(entry)


values: st.SearchStrategy[Any] = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats(allow_nan=False)
    | st.text()
    | st.binary()
    | st.builds(msgspec.msgpack.Ext, st.integers(2, 127), st.binary(max_size=20)),
    lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
    max_leaves=10,
)
# Values with a two- or four-byte length field.
long: list[Any] = [kind * size for kind in ("x", b"x", [1]) for size in (2**8, 2**16)]
long += [
    msgspec.msgpack.Ext(2, bytes(2**8)),
    dict.fromkeys(map(str, range(20)), 1),
    [[[[dict.fromkeys(map(str, range(2**16)))]]]],
]


def cut(value: Any, level: int) -> Any:
    if isinstance(value, list | dict) and level == 0:
        return None
    if isinstance(value, list):
        return [cut(one, level - 1) for one in value]
    return {key: cut(one, level - 1) for key, one in value.items()} if isinstance(value, dict) else value


@given(values | st.sampled_from(long))
def test_only_containers_beyond_known_nesting_are_replaced(value: Any) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(nested_msgpack, "KNOWN_NESTING", 2)
        assert decode(msgspec.msgpack.Decoder(), msgspec.msgpack.encode(value)) == cut(value, 2)


@given(values, st.data())
def test_truncated_data_is_malformed(value: Any, data: st.DataObject) -> None:
    encoded = msgspec.msgpack.encode([[[value]]])
    length = data.draw(st.integers(0, len(encoded) - 1))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(nested_msgpack, "KNOWN_NESTING", 0)
        with pytest.raises(MALFORMED):
            decode(msgspec.msgpack.Decoder(), encoded[:length])
