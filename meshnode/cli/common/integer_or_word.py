"""The type of a flag that takes an integer or one word, such as "auto"."""

from __future__ import annotations

from typing import Any

import click


class IntegerOrWord(click.IntRange):
    """An integer from `minimum` up, or `word`."""

    def __init__(self, minimum: int, word: str) -> None:
        super().__init__(minimum)
        self._word = word
        self.name = f"integer or {word!r}"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return the word or the integer."""
        return value if value == self._word else super().convert(value, param, ctx)
