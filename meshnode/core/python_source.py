"""Parses users' Python source."""

from __future__ import annotations

import ast
from contextlib import suppress


def parse_source(source: str | bytes) -> ast.Module:
    """Return the syntax tree. Raises what `ast.parse` raises for invalid source."""
    # Before Python 3.11.5, it fails if a finalizer or another thread parses meanwhile, as each traceback does.
    for _ in range(10):
        with suppress(SystemError):
            return ast.parse(source)
    return ast.parse(source)
