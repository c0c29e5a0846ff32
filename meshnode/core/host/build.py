"""Identifies the installed code, so that commands can tell a node that was started before an upgrade."""

from __future__ import annotations

import os
import zlib
from functools import cache
from pathlib import Path

from meshnode import __version__

_PACKAGES = ("channels", "consensus", "meshnode")


@cache
def installed_build() -> str:
    """Return the version and a checksum of the sources, such as "0.4.0+1c291ca3". The first call reads them.

    The version alone would miss an upgrade from a checkout or a Git URL.
    """
    root, checksum = Path(__file__).parents[3], 0
    for package in _PACKAGES:
        for folder, subfolders, names in os.walk(root / package):
            subfolders[:] = sorted(name for name in subfolders if name != "__pycache__")
            for name in sorted(names):
                if name.endswith(".py") and not name.startswith("."):  # editors make hidden lock files
                    with open(f"{folder}/{name}", "rb", buffering=0) as file:
                        checksum = zlib.crc32(file.read(), checksum)
    return f"{__version__}+{checksum:08x}"
