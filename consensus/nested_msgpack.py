"""Reads MessagePack of the log alike on every replica, however deep it nests.

What a later version adds to a command, this one skips. msgspec skips it by recursion, which ends with an error where
Python's stack does: that hangs on the version of Python and on who calls. So what stands deeper than any command that
is known becomes nil before msgspec sees it, and levels are counted here: MAX_NESTING of them are read, one more is
malformed. That many is what no Python's stack held that read such entries by recursion.
"""

from __future__ import annotations

from typing import Final, TypeVar

import msgspec

T = TypeVar("T")

MAX_NESTING = 10_000  # levels of arrays and maps
KNOWN_NESTING = 32  # more than any command has

#: What is raised for bytes that are no command. Not RecursionError: a replica that is out of stack can't know.
MALFORMED: Final = (msgspec.DecodeError, UnicodeDecodeError)

# First bytes of arrays and maps. Text has some of them, too, so their count is only an upper bound of levels.
_OPENING = bytes((*range(0x80, 0xA0), *range(0xDC, 0xE0)))
_NIL = b"\xc0"


def decode(decoder: msgspec.msgpack.Decoder[T], data: bytes) -> T:
    """What the bytes hold. Raises one of MALFORMED."""
    return decoder.decode(_flattened(data))


def is_too_deep(data: bytes) -> bool:
    """Whether `decode` refuses the bytes for their nesting alone."""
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
    """The same with nil for each array and map that stands deeper than KNOWN_NESTING."""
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
        raise msgspec.DecodeError("the data ends too early") from None
    return b"".join((*pieces, data[copied:])) if pieces else data


def _read(data: bytes, at: int) -> tuple[int | None, int]:
    """How many values stand in the array or map that begins here (None: it is neither), and where what follows begins.

    Raises IndexError at the end of the data.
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


#: By the first byte: how many bytes hold the length, and how many stand beside it. Binary, extensions, text.
_LENGTHS = {0xC4: (1, 0), 0xC5: (2, 0), 0xC6: (4, 0), 0xC7: (1, 1), 0xC8: (2, 1), 0xC9: (4, 1)} | {
    0xD9: (1, 0),
    0xDA: (2, 0),
    0xDB: (4, 0),
}
#: By the first byte: how many follow. Nil, the byte that means nothing, booleans, floats, integers, short extensions.
_SIZES = dict(zip(range(0xC0, 0xC4), (0, 0, 0, 0), strict=True)) | dict(
    zip(range(0xCA, 0xD9), (4, 8, 1, 2, 4, 8, 1, 2, 4, 8, 2, 3, 5, 9, 17), strict=True)
)
