"""Normalizes raw setting values from files, the environment and flags."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from meshnode.core.text.text_files import path_of, read_text
from meshnode.errors import ConfigError

_SIZE = re.compile(r"\d+(\.\d+)?\s*([kmgtpe]i?)?b?", re.IGNORECASE)


def normalize_setting(name: str, value: Any) -> Any:
    """Normalize a value before type validation. Raises ValueError for a size that would be misread."""
    if isinstance(value, str):
        value = value.strip()
    if name.endswith(("_file", "_dir")) and isinstance(value, str | Path):
        return path_of(value)
    if name == "lm_cache" and isinstance(value, str) and not _SIZE.fullmatch(value):
        raise ValueError("a size is a number and a unit, with an optional decimal point: 64MiB, 1.5GiB")
    if name == "tags":
        return _tags(value)
    if isinstance(value, list | tuple):
        return tuple(one.strip() if isinstance(one, str) else one for one in value)
    return value


def unquoted(value: str) -> str:
    """Strip the quotes and trailing \\r that some environment-file loaders leave on a value."""
    bare = value.strip()
    return bare[1:-1] if len(bare) > 1 and bare[0] == bare[-1] and bare[0] in "\"'" else bare


def variable_from_file(variable: str, file: str) -> str:
    """Return the value in the file that a variable names. Raises ConfigError."""
    content = unquoted(read_text(path_of(file), called=f"{variable}:"))
    if not content:
        raise ConfigError(f"{variable}: {file} is empty")
    return content


def split_list(text: str) -> tuple[str, ...]:
    """Return the items of a comma-separated list."""
    return tuple(part.strip() for part in text.split(",") if part.strip())


def _tags(value: Any) -> Any:
    """Convert numeric and boolean tag values to strings."""
    if isinstance(value, Mapping):
        return {key: str(one).lower() if isinstance(one, bool | int | float) else one for key, one in value.items()}
    return value
