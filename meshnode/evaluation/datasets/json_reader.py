"""Reads examples from JSON: one object per line, multi-line objects, an array, or a wrapper object.

Values are decoded incrementally, so memory is bounded by the largest example. Duplicate keys and NaN are rejected,
because accepting them would silently change the example.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any

from meshnode.errors import InvalidInput
from meshnode.evaluation.datasets.file_source import MAX_LINE_BYTES, Text, too_long
from meshnode.evaluation.datasets.json_wrapper import examples_within, is_example_list

_GAP = re.compile(r"[\s\x1e]*")  # \x1e begins each value in a JSON text sequence (RFC 7464)
_LONGEST_WORD = 12  # a truncated literal or escape is reported at its start
_SIGNS = "{}[],:\"'"
_KINDS = {list: "a list", str: "a string", type(None): "null", bool: "a boolean"}
_EACH_LINE = "each line must be one JSON object"


def read_json(text: Text) -> Iterator[dict[str, Any]]:
    """The objects of a JSON text. Raises InvalidInput naming the file, the line and what is wrong with it."""
    values = _JsonValueReader(text)
    char = values.peek()
    if not char:
        return
    if char == "[":
        yield from values.items()
        if values.peek():
            raise values.error("unexpected data after the array; give one array, or one JSON object per line")
        return
    yield from _concatenated_objects(values)


def _concatenated_objects(values: _JsonValueReader) -> Iterator[dict[str, Any]]:
    try:
        first = values.take()
    except _TooLong:
        if values.peek() != "{":
            raise
        yield from values.members()
        return
    first = _as_object(first, values, _EACH_LINE)
    if not values.peek():
        yield from examples_within(first, values.error)
        return
    yield first
    while char := values.peek():
        if char == "," and values.skip_comma():  # a trailing comma left over from an array
            continue
        if not values.on_new_line:
            raise values.error(f"JSON is malformed: unexpected data after the object; {_EACH_LINE}")
        yield _as_object(values.take(), values, _EACH_LINE)


def _as_object(value: Any, values: _JsonValueReader, rule: str) -> dict[str, Any]:
    if not isinstance(value, dict):
        raise values.error(f"{_KINDS.get(type(value), 'a number')}; {rule}")
    return value


class _TooLong(InvalidInput):
    """A value exceeds the size limit."""


class _Refused(ValueError):
    """Input that Python's parser accepts but this reader rejects."""


class _JsonValueReader:
    """An incremental JSON value reader. `on_new_line`: whether a line has ended since the last value."""

    def __init__(self, text: Text) -> None:
        self._text = text
        # Start small, because an array may be one huge line.
        self._buffer = text.read_line(64 * 1024)
        self._at = 0
        self._line = 1  # line number at `_at`
        self._began = 1  # line where the last value started
        self._in_lines = True
        self.on_new_line = False

    def error(self, problem: str) -> InvalidInput:
        """Build an error for the line where the last value started."""
        return InvalidInput(f"{self._text.name}, line {self._began}: {problem}")

    def peek(self) -> str:
        """Skip whitespace and return the next character, or "" at the end."""
        while True:
            gap = _GAP.match(self._buffer, self._at)
            assert gap is not None, "the pattern must match, because it accepts the empty string"
            self.on_new_line |= "\n" in gap[0] or "\x1e" in gap[0]
            self._go_to(gap.end())
            if self._at < len(self._buffer):
                self._began = self._line
                return self._buffer[self._at]
            if not self._read_more():
                return ""

    def skip_comma(self) -> bool:
        """Skip a comma; return False if there is none."""
        if self.peek() != ",":
            return False
        self._go_to(self._at + 1)
        return True

    def take(self) -> Any:
        """Decode the value at the current position."""
        self._began = self._line
        is_whole = False
        while True:
            size = len(self._buffer) - self._at
            try:
                value, end = STRICT.raw_decode(self._buffer, self._at)
            except json.JSONDecodeError as problem:
                if size > MAX_LINE_BYTES:
                    raise _TooLong(str(too_long(self._text.name, self._line))) from None
                if is_whole or not self._may_be_truncated(problem):
                    raise self._malformed(problem, is_whole=is_whole) from None
                # Double the buffer, so that a long value is not reparsed for every line.
                is_whole = not self._read_more(size)
            except (ValueError, RecursionError) as problem:
                raise self.error("nested too deeply" if isinstance(problem, RecursionError) else str(problem)) from None
            else:
                self._go_to(end)
                self.on_new_line = False
                return value

    def items(self) -> Iterator[dict[str, Any]]:
        """Yield the objects of the array at the current position."""
        self._in_lines = False
        self._go_to(self._at + 1)
        while (char := self.peek()) != "]":
            if not char:
                raise self.error("the file ends inside the array; it is truncated")
            yield _as_object(self.take(), self, "each item of the array must be an object")
            if not self.skip_comma() and self.peek() not in ("]", ""):
                raise self.error("JSON is malformed: a comma or ] is missing after an item of the array")
        self._go_to(self._at + 1)

    def members(self) -> Iterator[dict[str, Any]]:
        """Stream the example list of a wrapper object that is too large to decode whole."""
        first_line, found = self._line, ""
        self._in_lines = False
        self._go_to(self._at + 1)
        while (char := self.peek()) == '"':
            name = self.take()
            if self.peek() != ":":
                raise self.error("JSON is malformed: a colon is missing after a name")
            self._go_to(self._at + 1)
            if self.peek() == "[" and is_example_list(name):
                if found:
                    raise self.error(f"there are examples under {found!r} and {name!r}; keep one list per file")
                found = name
                yield from self.items()
            else:
                self.take()
            self.skip_comma()
        if char != "}" or not found:
            raise too_long(self._text.name, first_line)

    def _go_to(self, at: int) -> None:
        self._line += self._buffer.count("\n", self._at, at)
        self._at = at

    def _read_more(self, size: int = 1) -> bool:
        """Read at least `size` more characters if available; return False at the end."""
        pieces = [self._buffer[self._at :]]
        while size > 0 and (piece := self._text.read_line() if self._in_lines else self._text.read()):
            pieces.append(piece)
            size -= len(piece)
        self._buffer, self._at = "".join(pieces), 0
        return len(pieces) > 1

    def _may_be_truncated(self, problem: json.JSONDecodeError) -> bool:
        """Return whether the error may be caused by the buffer ending, so that more input could fix it."""
        rest = self._buffer[problem.pos : problem.pos + _LONGEST_WORD].strip()
        is_last = problem.pos + _LONGEST_WORD > len(self._buffer)
        return problem.msg.startswith("Unterminated string") or (is_last and (not rest or rest[0] not in _SIGNS))

    def _malformed(self, problem: json.JSONDecodeError, *, is_whole: bool) -> InvalidInput:
        if is_whole and self._may_be_truncated(problem):
            return self.error(f"JSON is malformed: the value that starts here is unterminated; {_EACH_LINE}")
        line = self._line + self._buffer.count("\n", self._at, problem.pos)
        where = f"{self._text.name}, line {line}"
        begins = self._buffer.rfind("\n", 0, problem.pos) + 1
        column = problem.pos - begins + 1
        likely = _likely_cause(self._buffer[self._at : self._at + 200])
        return InvalidInput(
            f"{where}: JSON is malformed: {likely or problem.msg.lower()} (column {column}); {_EACH_LINE}"
        )


def _likely_cause(text: str) -> str:
    if text.startswith(("{'", "['")):
        return "these are Python-style quotes; write it with json.dumps"
    if re.match(r"[{\[]\s*[“”„«]", text):
        return "these are typographic quotes; JSON requires straight quotes"
    if text.startswith(("//", "#", "/*")):
        return "a comment, which JSON does not allow"
    if text.startswith("```"):
        return "a code fence; keep only its contents"
    return ""


def _unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields = dict(pairs)
    if len(fields) < len(pairs):
        names = [name for name, _ in pairs]
        twice = next(name for name in names if names.count(name) > 1)
        raise _Refused(f"{twice!r} appears twice in one object; keep one")
    return fields


def _no_number(name: str) -> Any:
    raise _Refused(f"JSON is malformed: {name} is not valid JSON; write null")


#: Raises ValueError for duplicate keys, NaN and Infinity.
STRICT = json.JSONDecoder(object_pairs_hook=_unique, parse_constant=_no_number)
