"""TOML as people write it: what they know of other formats is named, not only the place where TOML ends."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path
from typing import Any

from meshnode.core.text.text_files import read_text
from meshnode.errors import ConfigError


def read_toml(path: Path) -> tuple[str, dict[str, Any]]:
    """A file's text, and what stands in it. Raises ConfigError naming the file, the place and what is likely wrong."""
    text = read_text(path)
    try:
        return text, tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"{path}: {error}{_likely_cause(text, str(error))}") from None


def _likely_cause(text: str, error: str) -> str:
    """What people write who know other formats, if the line that the error names is such; else nothing."""
    where = re.search(r"at line (\d+)", error)
    line = text.splitlines()[int(where[1]) - 1] if where else ""
    causes = (
        (r"```", "copy only what is within the code fence"),
        (r".*\u00a0", "there is a no-break space; write a plain one"),
        (r"[\w-]+\s*:", "TOML has = between name and value"),
        (r".*=\s*(True|False)\b", "TOML writes true and false"),
        (r".*=\s*[\u201c\u201d\u201e\u2018\u2019«]", "write plain quotes"),
        (r".*=\s*\d+,\d", "write a decimal point"),
        (r".*=\s*\"[^\"]*\\", "a path with \\ stands in single quotes"),
        (r".*=\s*[^\W\d]", "a text stands in quotes"),
    )
    return next((f"; {cause}" for pattern, cause in causes if re.match(pattern, line.strip())), "")
