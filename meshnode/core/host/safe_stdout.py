"""Standard streams that never make a handler or program fail on `print`.

They tolerate lone surrogates, a broken pipe, a full disk, and being closed by other code. Output is line-buffered.
"""

from __future__ import annotations

import contextlib
import io
import os
import sys
from typing import Any

from meshnode.core.text.redaction import current_redaction


class SafeTextStream(io.TextIOWrapper):
    """A line-buffered text stream that ignores write errors."""

    def __init__(self, descriptor: int) -> None:
        raw = _SafeFileIO(descriptor, "w", closefd=False)
        super().__init__(io.BufferedWriter(raw), "utf-8", errors="backslashreplace", line_buffering=True)

    def write(self, text: str) -> int:
        """Write the text without this process's secrets: a node's output is its log."""
        super().write(current_redaction().known_values(text) if isinstance(text, str) else text)
        return len(text)

    def close(self) -> None:
        """Flush but stay open, because the stream is shared."""
        self.flush()


class _SafeFileIO(io.FileIO):
    def write(self, data: Any) -> int:
        """Write as much as possible, and report everything as written."""
        view = memoryview(data).cast("B")
        with contextlib.suppress(OSError):
            super().write(view)
        return len(view)


def open_standard_streams() -> None:
    """Open /dev/null for any of descriptors 0 to 2 that is closed.

    Otherwise the first sockets would get those numbers and receive printed output.
    """
    for descriptor, name in enumerate(("stdin", "stdout", "stderr")):
        try:
            os.fstat(descriptor)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # gets the lowest free number, which is this one
        if getattr(sys, name) is None:
            setattr(sys, name, open(descriptor, "w" if descriptor else "r", closefd=False))  # noqa: SIM115 - kept open
