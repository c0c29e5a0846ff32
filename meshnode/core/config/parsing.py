"""A setting's value as it was meant: what files, environments and flags add to it, or can't write, is mended here."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from meshnode.core.text.text_files import path_of

_SIZE = re.compile(r"\d+(\.\d+)?\s*([kmgtpe]i?)?b?", re.IGNORECASE)


def as_meant(name: str, value: Any) -> Any:
    """The value, to be checked by its type next. Raises ValueError for a size that would be read as another."""
    if isinstance(value, str):
        value = value.strip()
    if name.endswith(("_file", "_dir")) and isinstance(value, str | Path):
        return path_of(value)
    if name == "lm_cache" and isinstance(value, str) and not _SIZE.fullmatch(value):
        raise ValueError("a size is a number and a unit, with a point if need be: 64MiB, 1.5GiB")
    if name == "tags":
        return _tags(value)
    if isinstance(value, list | tuple):
        return tuple(one.strip() if isinstance(one, str) else one for one in value)
    return value


def unquoted(value: str) -> str:
    """A variable's value without what some readers of environment files leave: quotes around it, and \\r behind it."""
    bare = value.strip()
    return bare[1:-1] if len(bare) > 1 and bare[0] == bare[-1] and bare[0] in "\"'" else bare


def _tags(value: Any) -> Any:
    """A table's numbers as the text they are."""
    if isinstance(value, Mapping):
        return {key: str(one).lower() if isinstance(one, bool | int | float) else one for key, one in value.items()}
    return value
