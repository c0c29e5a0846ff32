"""Reads accepted answers, options and indices alike from JSON values and from a table's cells, which are strings."""

from __future__ import annotations

import re
import string
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from meshnode.core.text.cell_values import parse_cell
from meshnode.core.text.suggestions import spelling_in
from meshnode.evaluation.metrics.answer_extraction import choice_of
from meshnode.evaluation.metrics.answer_normalization import are_equal, text_of

#: Fields that hold multiple-choice options: a list of strings, strings by letter, or {"text": […], "label": […]}.
OPTIONS = ("choices", "options")

_INDEX = re.compile(r"\s*(\d{1,2})(?:\.0)?\s*")  # pandas writes a column with gaps as floats


class Options(NamedTuple):
    """The options of a multiple choice; none if the example has none."""

    letters: Sequence[str] = ()
    texts: Sequence[Any] = ()

    def letter_of(self, answer: Any) -> str | None:
        """Return the letter that an index, an option's text or a response stands for, or None."""
        if isinstance(answer, int) and 0 <= answer < len(self.letters):
            return self.letters[answer]
        return self.by_text(answer) or self.by_index(answer) or choice_of(answer)

    def by_text(self, answer: Any) -> str | None:
        """Return the letter of the option that an answer spells out, or else of the only one that it equals."""
        options = list(zip(self.letters, self.texts, strict=False))
        for letter, text in options:
            if text_of(text) == text_of(answer) != "":
                return letter
        equal = [letter for letter, text in options if text_of(text) and are_equal(text, answer)]
        return equal[0] if len(equal) == 1 else None

    def by_index(self, answer: Any) -> str | None:
        """Return the letter at a 0-based index. If the options are numbered, a number is its own letter."""
        index = index_in(answer)
        if index is not None and str(index) in self.letters:
            return str(index)
        return None if index is None or index >= len(self.letters) else self.letters[index]


def index_in(answer: Any) -> int | None:
    """Return the small integer that a value is or spells, or None."""
    found = _INDEX.fullmatch(text_of(answer))
    return None if found is None else int(found[1])


def options_of(example: Any) -> Options:
    """Return an example's options."""
    options = _parsed(options_cell(example), ("[", "{", "("))
    if isinstance(options, Mapping):
        letters = as_list(options.get("label")) or options
        return Options([str(one).upper() for one in letters], as_list(options.get("text")) or list(options.values()))
    if isinstance(options, list | tuple):
        return Options(list(string.ascii_uppercase[: len(options)]), options)
    return Options()


def options_cell(example: Any) -> Any:
    """Return an example's options as they are written, or None."""
    if not hasattr(example, "keys"):
        return None
    fields = list(example.keys())
    return next((example[column] for name in OPTIONS if (column := spelling_in(name, fields))), None)


def as_list(label: Any) -> list[Any] | None:
    """Return the items of a list, or of a cell that holds one. For any other label, return None."""
    value = _parsed(label, ("[",))
    return list(value) if isinstance(value, list | tuple) else None


def _parsed(value: Any, starts: tuple[str, ...]) -> Any:
    if isinstance(value, str) and value.lstrip().startswith(starts):
        with suppress(ValueError):
            return parse_cell(value)
    return value
