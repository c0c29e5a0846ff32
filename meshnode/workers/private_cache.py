"""Makes the folder of DSPy's response cache owner-only, unless it exists. DSPy would let every Unix user read it."""

from __future__ import annotations

import os
from contextlib import suppress
from functools import cache

from meshnode.core.import_hooks import when_imported


@cache
def protect_response_cache() -> None:
    """Create the folder once DSPy is imported. DSPy opens its cache only at the first request."""
    when_imported("dspy", _create_folder)


def _create_folder() -> None:
    folder = os.environ.get("DSPY_CACHEDIR") or os.path.join(os.path.expanduser("~"), ".dspy_cache")
    if not folder.startswith("~"):  # this user has no home directory
        with suppress(OSError):  # it exists, or DSPy will report why it cannot
            os.makedirs(folder, mode=0o700)
