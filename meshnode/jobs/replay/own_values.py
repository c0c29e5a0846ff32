"""Finds the values in a request that the attempt itself made up: its folders, its random codes and the current time.

A value that merely looks like one of these is data, and masking it would give one request the response to another.
So would masking part of a link, since the model reads what it points to.
"""

from __future__ import annotations

import os
import re
import string
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from meshnode.models.json_bodies import encode

FILE_KIND = "file "  # followed by a hash; see `uploads`
MAX_VALUES = 200_000  # codes, and formatted times; the oldest are forgotten
MAX_SHAPES = 32
MAX_WORD = 300  # longer words are encoded images or audio
_HEAD = 8  # the characters by which a code is found; the hooks report no shorter one
_WORD_BYTES = f"{string.ascii_letters}{string.digits}_-+/".encode()
_WORDS = bytes(byte if byte in _WORD_BYTES else ord(" ") for byte in range(256))
_DIGITS = bytes.maketrans(string.digits.encode(), b"0" * 10)
#: Times that Python or another language prints without `strftime`: ISO 8601, `ctime`, and seconds since 1970.
_TIMES = re.compile(
    rb"(?<![\d.])(?:(?P<day>\d{4}-\d\d-\d\d)(?:[T ](?P<clock>\d\d:\d\d(?::\d\d(?:[.,]\d+)?)?)"
    rb"(?=(?P<zone>Z|[+-]\d\d:?\d\d)?))?"
    rb"|(?P<ctime>[A-Z][a-z]{2} [A-Z][a-z]{2} [ \d]\d \d\d:\d\d:\d\d(?: [A-Z]{3,4})? \d{4})"
    rb"|(?P<epoch>\d{10})(?:\d{3}){0,3}(?:\.\d+)?)(?!\d)"
)
_TIME_HINT = re.compile(rb"0000-00-00|0 00:00:00|(?<![0.])0{10}")  # in a body whose digits are all 0
#: A URL, or a field that refers to a file or to something stored on the server.
_LINK = re.compile(
    rb'://[^\s"\\]+|"(?:\w*(?:[uU]r[li]|[pP]ath)|(?:file|vector_store|session|conversation)(?:_id|Id)?|image|video|audio)s?"'
    rb':(?:"[^"]*|\["[^\]]*)'
)


class OwnValue(NamedTuple):
    """A value in a request. kind: "folder NAME", "code LENGTH", "time LAYOUT" or "file HASH"; kinds must match."""

    kind: str
    text: str


class _Span(NamedTuple):
    start: int
    end: int
    kind: str | None  # None for a link or a time that is data, no part of which may be masked


class OwnValues:
    """The values that one attempt has made up so far. folders: its own, by name."""

    def __init__(self, folders: Mapping[str, Path]) -> None:
        forms = {form: name for name, path in folders.items() for form in (str(path), os.path.realpath(path))}
        self._folders = {_in_json(form): f"folder {name}" for form, name in forms.items()}
        self._began_at = time.time()
        self._zones = {0, time.localtime().tm_gmtoff}
        self._codes: dict[bytes, bytes] = {}  # in lowercase, by their first characters
        self._times: dict[bytes, str] = {}  # their layouts
        self._shapes: dict[bytes, None] = {}  # of those times, with 0 for each digit

    def add_code(self, code: str) -> None:
        """Note a random code. Its first eight or more characters count too, with or without its dashes."""
        lowered = code.lower().encode()
        _put(self._codes, lowered[:_HEAD], lowered, MAX_VALUES)

    def add_time(self, text: str, layout: str) -> None:
        """Note that the script has formatted the current time."""
        if text:
            _put(self._times, _in_json(text), layout, MAX_VALUES)
            _put(self._shapes, _in_json(text).translate(_DIGITS), None, MAX_SHAPES)

    def add_zone(self, offset_s: int) -> None:
        """Note the time zone of one of the job's processes."""
        if abs(offset_s) < 86_400 and len(self._zones) < MAX_SHAPES:
            self._zones.add(offset_s)

    def mask(self, body: bytes) -> tuple[bytes, list[OwnValue]]:
        """Return a JSON body with placeholders, which no JSON can contain, and the values that they replace."""
        spans = [*self._find_folders(body), *self._find_times(body), *self._find_codes(body)]
        spans += [_Span(*link.span(), None) for link in _LINK.finditer(body)] if spans else []
        pieces, values, done = [], [], 0
        numbers: dict[bytes, int] = {}
        for start, end, kind in sorted(spans, key=lambda span: (span.start, -span.end, span.kind is None)):
            if start < done:
                continue
            if kind is None:
                pieces.append(body[done:end])
            else:
                # Two readings of the clock are equal only by chance, whereas a repeated code means something.
                number = 0 if kind.startswith("time") else numbers.setdefault(body[start:end], len(numbers))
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

    def _find_times(self, body: bytes) -> Iterator[_Span]:
        shape = body.translate(_DIGITS)
        if b"0000-00-00" in shape or b"0 00:00:00" in shape or b"0" * 10 in shape:  # much faster than a pattern
            for hint in _TIME_HINT.finditer(shape):
                is_ctime = hint[0].startswith(b"0 ")
                start = hint.start()
                if is_ctime:
                    start = max(0, start - 9)  # its hint begins at the last digit of the day
                found = _TIMES.match(body, start)
                if found:
                    yield _Span(*found.span(), self._kind_of(found))
        for known in self._shapes:
            for start, end in _occurrences(known, shape):
                is_whole = b"0" not in shape[start - 1 : start] + shape[end : end + 1]
                is_part = shape[end : end + 2] in (b":0", b"T0") or shape[start - 2 : start] == b"0:"
                if is_whole and not is_part and (layout := self._times.get(body[start:end])) is not None:
                    yield _Span(start, end, f"time {layout}")

    def _kind_of(self, found: re.Match[bytes]) -> str | None:
        """Return the kind of a time at which the attempt was running, and None for any other."""
        day, clock, zone, ctime, epoch = ((part or b"").decode() for part in found.groups())
        with suppress(ValueError, OverflowError):
            if epoch:
                kind, span_s, moment = "epoch", 1, datetime.fromtimestamp(int(epoch), UTC)
            elif ctime:
                kind, span_s, moment = "ctime", 1, datetime(*time.strptime(ctime[:19] + ctime[-5:])[:6])
            else:
                kind, span_s = _precision_of(clock)
                moment = datetime.fromisoformat(f"{day}T{clock[:8] or '00:00'}{zone}")
            at, now = moment.replace(tzinfo=moment.tzinfo or UTC).timestamp(), time.time()
            offsets_s = {0} if moment.tzinfo else self._zones
            if any(self._began_at - span_s < at - offset_s <= now for offset_s in offsets_s):
                return f"time {kind}"
        return None


def _precision_of(clock: str) -> tuple[str, int]:
    """Return the smallest unit of an ISO 8601 time with this time of day, and the unit's length in seconds."""
    if not clock:
        return "day", 86_400
    if len(clock) == 5:
        return "minute", 60
    return "second", 1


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


def _put[V](recent: dict[bytes, V], key: bytes, value: V, limit: int) -> None:
    """Add an entry, and drop the older half of them at the limit."""
    recent.pop(key, None)
    recent[key] = value
    if len(recent) > limit:
        for old in list(recent)[: limit // 2]:
            del recent[old]
