"""Parses users' Python source, and distinguishes it from that of libraries."""

from __future__ import annotations

import ast
import os
from contextlib import suppress

_STANDARD_LIBRARY = os.path.dirname(os.__file__)
_LIBRARY_STARTS = (f"{_STANDARD_LIBRARY}{os.sep}", f"{os.path.realpath(_STANDARD_LIBRARY)}{os.sep}", "<frozen ")
_INSTALLED = (f"{os.sep}site-packages{os.sep}", f"{os.sep}dist-packages{os.sep}")


def is_library(file: str) -> bool:
    """Return whether a file belongs to the standard library or to an installed package."""
    return file.startswith(_LIBRARY_STARTS) or any(part in file for part in _INSTALLED)


def parse_source(source: str | bytes) -> ast.Module:
    """Return the syntax tree. Raises what `ast.parse` raises for invalid source."""
    # Before Python 3.11.5, it fails if a finalizer or another thread parses meanwhile, as each traceback does.
    for _ in range(10):
        with suppress(SystemError):
            return ast.parse(source)
    return ast.parse(source)
