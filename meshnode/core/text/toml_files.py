"""Reads TOML files and explains common syntax mistakes."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path
from typing import Any

from meshnode.core.text.text_files import read_text
from meshnode.errors import ConfigError


def read_toml(path: Path) -> tuple[str, dict[str, Any]]:
    """Return a file's text and parsed content. Raises ConfigError with the position and likely cause."""
    text = read_text(path)
    try:
        return text, tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"{path}: {error}{_likely_cause(text, str(error))}") from None


def _likely_cause(text: str, error: str) -> str:
    """Return a hint if the failing line matches a common mistake, otherwise an empty string."""
    where = re.search(r"at line (\d+)", error)
    line = text.splitlines()[int(where[1]) - 1] if where else ""
    causes = (
        (r"```", "copy only what is within the code fence"),
        (r".*\u00a0", "found a no-break space; use a regular space"),
        (r"[\w-]+\s*:", "TOML requires = between name and value"),
        (r".*=\s*(True|False)\b", "TOML booleans are true and false"),
        (r".*=\s*[\u201c\u201d\u201e\u2018\u2019«]", "use straight quotes"),
        (r".*=\s*\d+,\d", "write a decimal point"),
        (r".*=\s*\"[^\"]*\\", "put a path with \\ in single quotes"),
        (r".*=\s*[^\W\d]", "put strings in quotes"),
    )
    return next((f"; {cause}" for pattern, cause in causes if re.match(pattern, line.strip())), "")
