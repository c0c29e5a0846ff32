"""Distinguishes users' Python source from that of libraries."""

from __future__ import annotations

import os

_STANDARD_LIBRARY = os.path.dirname(os.__file__)
_LIBRARY_STARTS = (f"{_STANDARD_LIBRARY}{os.sep}", f"{os.path.realpath(_STANDARD_LIBRARY)}{os.sep}", "<frozen ")
_INSTALLED = (f"{os.sep}site-packages{os.sep}", f"{os.sep}dist-packages{os.sep}")


def is_library(file: str) -> bool:
    """Return whether a file belongs to the standard library or to an installed package."""
    return file.startswith(_LIBRARY_STARTS) or any(part in file for part in _INSTALLED)
