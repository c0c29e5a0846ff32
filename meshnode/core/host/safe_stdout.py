"""Standard output that fails nobody who prints: a handler or a program whose line can't be written has done its work.

Not for half an emoji, not when whoever read has gone or the disk is full, not after somebody else in this process has
closed it. Lines are written whole.
"""

from __future__ import annotations

import contextlib
import io
import os
import sys
from typing import Any

from meshnode.core.text.redaction import current_redaction


class Printed(io.TextIOWrapper):
    """Text to a descriptor, a line at a time."""

    def __init__(self, descriptor: int) -> None:
        raw = _Raw(descriptor, "w", closefd=False)
        super().__init__(io.BufferedWriter(raw), "utf-8", errors="backslashreplace", line_buffering=True)

    def write(self, text: str) -> int:
        """Write the text without this process's secrets: a node's output is its log."""
        super().write(current_redaction().known_values(text) if isinstance(text, str) else text)
        return len(text)

    def close(self) -> None:
        """Stay open: others print here, too."""
        self.flush()


class _Raw(io.FileIO):
    def write(self, data: Any) -> int:
        """Write what can be written; all of it counts as written."""
        view = memoryview(data).cast("B")
        with contextlib.suppress(OSError):
            super().write(view)
        return len(view)


def open_standard_streams() -> None:
    """Have descriptors 0 to 2, also where this process was started without them.

    Else the first sockets would get their numbers, and whatever is printed would go there.
    """
    for descriptor, name in enumerate(("stdin", "stdout", "stderr")):
        try:
            os.fstat(descriptor)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # takes the lowest number that is free: this one
        if getattr(sys, name) is None:
            setattr(sys, name, open(descriptor, "w" if descriptor else "r", closefd=False))  # noqa: SIM115 - it stays
