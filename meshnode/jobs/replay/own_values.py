"""Finds the values in a request that the attempt itself made up: its folders and its random codes.

A value that merely looks like one of these is data, and masking it would give one request the response to another.
So would masking a time, on which an answer may depend, or part of a link, since the model reads what it points to.
"""

from __future__ import annotations

import os
import re
import string
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from meshnode.models.json_bodies import encode

FILE_KIND = "file "  # followed by a hash; see `uploads`
MAX_CODES = 200_000  # at this number, the older half is forgotten
MAX_WORD = 300  # longer words are encoded images or audio
_HEAD = 8  # the characters by which a code is found; the hooks report no shorter one
_WORD_BYTES = f"{string.ascii_letters}{string.digits}_-+/".encode()
_WORDS = bytes(byte if byte in _WORD_BYTES else ord(" ") for byte in range(256))
#: A URL, or a field that refers to a file or to something stored on the server.
_LINK = re.compile(
    rb'://[^\s"\\]+|"(?:\w*(?:[uU]r[li]|[pP]ath)|(?:file|vector_store|session|conversation)(?:_id|Id)?|image|video|audio)s?"'
    rb':(?:"[^"]*|\["[^\]]*)'
)


class OwnValue(NamedTuple):
    """A value in a request. kind: "folder NAME", "code LENGTH" or "file HASH". Stored rows may also have "time …"."""

    kind: str
    text: str


class _Span(NamedTuple):
    start: int
    end: int
    kind: str | None  # None for a link, no part of which may be masked


class OwnValues:
    """The values that one attempt has made up so far. folders: its own, by name."""

    def __init__(self, folders: Mapping[str, Path]) -> None:
        forms = {form: name for name, path in folders.items() for form in (str(path), os.path.realpath(path))}
        self._folders = {_in_json(form): f"folder {name}" for form, name in forms.items()}
        self._codes: dict[bytes, bytes] = {}  # in lowercase, by their first characters

    def add_code(self, code: str) -> None:
        """Note a random code. Its first eight or more characters count too, with or without its dashes."""
        lowered = code.lower().encode()
        self._codes.pop(lowered[:_HEAD], None)
        self._codes[lowered[:_HEAD]] = lowered
        if len(self._codes) > MAX_CODES:
            self._codes = dict(list(self._codes.items())[MAX_CODES // 2 :])

    def mask(self, body: bytes) -> tuple[bytes, list[OwnValue]]:
        """Return a JSON body with placeholders, which no JSON can contain, and the values that they replace."""
        spans = [*self._find_folders(body), *self._find_codes(body)]
        spans += [_Span(*link.span(), None) for link in _LINK.finditer(body)] if spans else []
        pieces, values, done = [], [], 0
        numbers: dict[bytes, int] = {}
        for start, end, kind in sorted(spans, key=lambda span: (span.start, -span.end, span.kind is None)):
            if start < done:
                continue
            if kind is None:
                pieces.append(body[done:end])
            else:
                number = numbers.setdefault(body[start:end], len(numbers))
                pieces += body[done:start], f"\0{kind} {number}\0".encode()
                values.append(OwnValue(kind, body[start:end].decode(errors="replace")))
            done = end
        return b"".join([*pieces, body[done:]]) if values else body, values

    def _find_folders(self, body: bytes) -> Iterator[_Span]:
        for path, kind in self._folders.items():
            for start, end in _occurrences(path, body):
                if not body[end : end + 1].isalnum():
                    yield _Span(start, end, kind)

    def _find_codes(self, body: bytes) -> Iterator[_Span]:
        if not self._codes:
            return
        lowered = body.lower()
        words = [word for word in set(lowered.translate(_WORDS).split()) if _HEAD <= len(word) <= MAX_WORD]
        heads = {word[at : at + _HEAD] for word in words for at in range(len(word) - _HEAD + 1)}
        for head in heads & self._codes.keys():
            forms = self._codes[head], self._codes[head].replace(b"-", b"")
            for start, _ in _occurrences(head, lowered):
                length = max(common_length(form, lowered[start : start + len(form)]) for form in forms)
                yield _Span(start, start + length, f"code {length}")


def common_length(one: Sequence[object], other: Sequence[object]) -> int:
    """Return the length of the common start of two sequences."""
    pairs = enumerate(zip(one, other, strict=False))
    return next((at for at, (first, second) in pairs if first != second), min(len(one), len(other)))


def _in_json(text: str) -> bytes:
    return encode(text.encode(errors="replace").decode())[1:-1]


def _occurrences(part: bytes, text: bytes) -> Iterator[tuple[int, int]]:
    start = text.find(part)
    while start >= 0:
        yield start, start + len(part)
        start = text.find(part, start + 1)
