"""Examples as JSON: one object a line, objects over several lines, an array, or one object that holds the array.

Values are decoded one after another from a buffer that is read on when it ends within one, so a file of any length and
any layout takes the memory of its largest example. JSON allows a name twice in one object and lets the last count, and
Python writes NaN, which is none: both are refused, for the example would silently be another one.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any

from meshnode.errors import InvalidInput
from meshnode.evaluation.datasets.file_source import MAX_LINE_BYTES, Text, too_long
from meshnode.evaluation.datasets.json_wrapper import examples_within, is_holder

_GAP = re.compile(r"[\s\x1e]*")  # \x1e begins each value in a JSON text sequence (RFC 7464)
_LONGEST_WORD = 12  # a literal or an escape that is cut off is told at its beginning
_SIGNS = "{}[],:\"'"
_KINDS = {list: "a list", str: "a string", type(None): "null", bool: "a boolean"}
_EACH_LINE = "each line must be one JSON object"


def read_json(text: Text) -> Iterator[dict[str, Any]]:
    """The objects of a JSON text. Raises InvalidInput naming the file, the line and what is wrong with it."""
    values = _Values(text)
    sign = values.next_sign()
    if not sign:
        return
    if sign == "[":
        yield from values.items()
        if values.next_sign():
            raise values.error("more follows after the array; give one array, or one JSON object a line")
        return
    yield from _one_after_another(values)


def _one_after_another(values: _Values) -> Iterator[dict[str, Any]]:
    try:
        first = values.take()
    except _TooLong:
        if values.next_sign() != "{":
            raise
        yield from values.members()
        return
    first = _as_object(first, values, _EACH_LINE)
    if not values.next_sign():
        yield from examples_within(first, values.error)
        return
    yield first
    while sign := values.next_sign():
        if sign == "," and values.skip_comma():  # at the end of a line: what remains of an array
            continue
        if not values.on_new_line:
            raise values.error(f"JSON is malformed: more follows after the object; {_EACH_LINE}")
        yield _as_object(values.take(), values, _EACH_LINE)


def _as_object(value: Any, values: _Values, rule: str) -> dict[str, Any]:
    if not isinstance(value, dict):
        raise values.error(f"{_KINDS.get(type(value), 'a number')}; {rule}")
    return value


class _TooLong(InvalidInput):
    """A value that is longer than is read at once."""


class _Refused(ValueError):
    """Well-formed as Python sees it, but not to be trusted."""


class _Values:
    """The values of a text from where it stands. `on_new_line`: whether a line has ended since the value taken last."""

    def __init__(self, text: Text) -> None:
        self._text = text
        # Little at first: an array may well be one endless line.
        self._buffer = text.read_line(64 * 1024)
        self._at = 0
        self._line = 1  # of `_at`
        self._began = 1  # line of the value taken last
        self._in_lines = True
        self.on_new_line = False

    def error(self, problem: str) -> InvalidInput:
        """An error at the line where the value taken last began."""
        return InvalidInput(f"{self._text.name}, line {self._began}: {problem}")

    def next_sign(self) -> str:
        """Go to what comes next and return its first character; empty at the end."""
        while True:
            gap = _GAP.match(self._buffer, self._at)
            assert gap is not None, "it matches nothing, too"
            self.on_new_line |= "\n" in gap[0] or "\x1e" in gap[0]
            self._go_to(gap.end())
            if self._at < len(self._buffer):
                self._began = self._line
                return self._buffer[self._at]
            if not self._read_on():
                return ""

    def skip_comma(self) -> bool:
        """Pass a comma; False if there is none."""
        if self.next_sign() != ",":
            return False
        self._go_to(self._at + 1)
        return True

    def take(self) -> Any:
        """The value that begins here."""
        self._began = self._line
        is_whole = False
        while True:
            size = len(self._buffer) - self._at
            try:
                value, end = STRICT.raw_decode(self._buffer, self._at)
            except json.JSONDecodeError as problem:
                if size > MAX_LINE_BYTES:
                    raise _TooLong(str(too_long(self._text.name, self._line))) from None
                if is_whole or not self._may_go_on(problem):
                    raise self._malformed(problem, is_whole=is_whole) from None
                # As much again: a value over many lines is gone through a few times, not once a line.
                is_whole = not self._read_on(size)
            except (ValueError, RecursionError) as problem:
                raise self.error("nested too deeply" if isinstance(problem, RecursionError) else str(problem)) from None
            else:
                self._go_to(end)
                self.on_new_line = False
                return value

    def items(self) -> Iterator[dict[str, Any]]:
        """The objects of the array that begins here."""
        self._in_lines = False
        self._go_to(self._at + 1)
        while (sign := self.next_sign()) != "]":
            if not sign:
                raise self.error("the file ends within the array; it was cut off")
            yield _as_object(self.take(), self, "each item of the array must be an object")
            if not self.skip_comma() and self.next_sign() not in ("]", ""):
                raise self.error("JSON is malformed: a comma or ] is missing after an item of the array")
        self._go_to(self._at + 1)

    def members(self) -> Iterator[dict[str, Any]]:
        """The one list of objects in the object that begins here, which is too long to be read as a whole."""
        first_line, found = self._line, ""
        self._in_lines = False
        self._go_to(self._at + 1)
        while (sign := self.next_sign()) == '"':
            name = self.take()
            if self.next_sign() != ":":
                raise self.error("JSON is malformed: a colon is missing after a name")
            self._go_to(self._at + 1)
            if self.next_sign() == "[" and is_holder(name):
                if found:
                    raise self.error(f"there are examples under {found!r} and {name!r}; keep one list a file")
                found = name
                yield from self.items()
            else:
                self.take()
            self.skip_comma()
        if sign != "}" or not found:
            raise too_long(self._text.name, first_line)

    def _go_to(self, at: int) -> None:
        self._line += self._buffer.count("\n", self._at, at)
        self._at = at

    def _read_on(self, size: int = 1) -> bool:
        """Read so many characters more, or what there is; False at the end."""
        pieces = [self._buffer[self._at :]]
        while size > 0 and (piece := self._text.read_line() if self._in_lines else self._text.read()):
            pieces.append(piece)
            size -= len(piece)
        self._buffer, self._at = "".join(pieces), 0
        return len(pieces) > 1

    def _may_go_on(self, problem: json.JSONDecodeError) -> bool:
        """Whether what follows may mend it: a string never spans lines, anything else is told where it breaks."""
        rest = self._buffer[problem.pos : problem.pos + _LONGEST_WORD].strip()
        is_last = problem.pos + _LONGEST_WORD > len(self._buffer)
        return problem.msg.startswith("Unterminated string") or (is_last and (not rest or rest[0] not in _SIGNS))

    def _malformed(self, problem: json.JSONDecodeError, *, is_whole: bool) -> InvalidInput:
        if is_whole and self._may_go_on(problem):
            return self.error(f"JSON is malformed: the value that begins here has no end; {_EACH_LINE}")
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
        return "these are Python's quotes; write it with json.dumps"
    if re.match(r"[{\[]\s*[“”„«]", text):
        return "these are typographic quotes; JSON has plain ones"
    if text.startswith(("//", "#", "/*")):
        return "a comment; JSON has none"
    if text.startswith("```"):
        return "a code fence; copy only what is within"
    return ""


def _unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields = dict(pairs)
    if len(fields) < len(pairs):
        names = [name for name, _ in pairs]
        twice = next(name for name in names if names.count(name) > 1)
        raise _Refused(f"{twice!r} stands twice in one object; keep one")
    return fields


def _no_number(name: str) -> Any:
    raise _Refused(f"JSON is malformed: {name} is no JSON; write null")


#: Refuses, by a ValueError, what would silently be another value.
STRICT = json.JSONDecoder(object_pairs_hook=_unique, parse_constant=_no_number)
