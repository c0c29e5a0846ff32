"""Decodes log entries identically on every replica, however deeply they nest.

msgspec skips unknown fields recursively, so the depth at which it fails depends on the Python version and the call
stack. To avoid that, containers nested deeper than any known command are replaced with nil before decoding, and depth
is counted here. More than MAX_NESTING levels is malformed. The limit exceeds any depth that recursive decoding could
reach, so existing entries stay valid.
"""

from __future__ import annotations

from typing import Final

import msgspec

MAX_NESTING = 10_000  # levels of arrays and maps
KNOWN_NESTING = 32  # more than any command has

#: Errors that mean the bytes are invalid. RecursionError is excluded because it depends on the replica's stack.
MALFORMED: Final = (msgspec.DecodeError, UnicodeDecodeError)

# First bytes of arrays and maps. They also occur in strings, so counting them gives an upper bound on depth.
_OPENING = bytes((*range(0x80, 0xA0), *range(0xDC, 0xE0)))
_NIL = b"\xc0"


def decode[T](decoder: msgspec.msgpack.Decoder[T], data: bytes) -> T:
    """Decode `data` with bounded recursion. Raises one of MALFORMED."""
    return decoder.decode(_flattened(data))


def is_too_deep(data: bytes) -> bool:
    """Whether `decode` would reject the data as too deeply nested."""
    if len(data) <= MAX_NESTING:  # each level takes a byte
        return False
    try:
        _flattened(data)
    except _TooDeep:
        return True
    except msgspec.DecodeError:
        return False
    return False


class _TooDeep(msgspec.DecodeError):
    pass


def _flattened(data: bytes) -> bytes:
    """Replace each array or map nested deeper than KNOWN_NESTING with nil."""
    if len(data) - len(data.translate(None, _OPENING)) <= KNOWN_NESTING:
        return data
    pieces: list[bytes] = []
    copied = at = cut = 0
    left = [1]  # values still to come on each level
    try:
        while left:
            if not left[-1]:
                left.pop()
                if len(left) == KNOWN_NESTING + 1:
                    pieces += data[copied:cut], _NIL
                    copied = at
                continue
            left[-1] -= 1
            inside, end = _read(data, at)
            if inside is not None:
                if len(left) == KNOWN_NESTING + 1:
                    cut = at
                elif len(left) > MAX_NESTING:
                    raise _TooDeep(f"nested deeper than {MAX_NESTING} levels")
                left.append(inside)
            at = end
        data[at - 1]
    except IndexError:
        raise msgspec.DecodeError("the data is truncated") from None
    return b"".join((*pieces, data[copied:])) if pieces else data


def _read(data: bytes, at: int) -> tuple[int | None, int]:
    """Parse the header at `at`. Return the number of child values (None for a scalar) and the next offset.

    Raises IndexError if the data is truncated.
    """
    first = data[at]
    at += 1
    if first < 0x80 or first >= 0xE0:  # a small number
        return None, at
    if first < 0x90:
        return 2 * (first & 0x0F), at
    if first < 0xA0:
        return first & 0x0F, at
    if first < 0xC0:
        return None, at + (first & 0x1F)
    if first in _LENGTHS:
        width, beside = _LENGTHS[first]
        data[at + width - 1]  # raises if it is not there
        return None, at + width + beside + int.from_bytes(data[at : at + width], "big")
    if first >= 0xDC:
        width = 2 if first in (0xDC, 0xDE) else 4
        data[at + width - 1]
        count = int.from_bytes(data[at : at + width], "big")
        return count if first < 0xDE else 2 * count, at + width
    return None, at + _SIZES[first]


#: Length field width and extra header bytes of bin, ext and str, by first byte.
_LENGTHS = {0xC4: (1, 0), 0xC5: (2, 0), 0xC6: (4, 0), 0xC7: (1, 1), 0xC8: (2, 1), 0xC9: (4, 1)} | {
    0xD9: (1, 0),
    0xDA: (2, 0),
    0xDB: (4, 0),
}
#: Payload size of nil, the unused byte, booleans, floats, integers and fixext, by first byte.
_SIZES = dict(zip(range(0xC0, 0xC4), (0, 0, 0, 0), strict=True)) | dict(
    zip(range(0xCA, 0xD9), (4, 8, 1, 2, 4, 8, 1, 2, 4, 8, 2, 3, 5, 9, 17), strict=True)
)
