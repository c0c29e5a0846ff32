"""Standard streams that never make a handler or program fail on `print`.

They tolerate lone surrogates, a broken pipe, a full disk, and being closed by other code. Output is line-buffered.
"""

from __future__ import annotations

import contextlib
import io
import os
import select
import stat
import sys
from typing import Any

from meshnode.core.text.redaction import current_redaction


class SafeTextStream(io.TextIOWrapper):
    """A line-buffered text stream that ignores write errors.

    timeout_s: how long to wait for the reader of a full pipe or socket, before dropping output until it reads again.
    """

    def __init__(self, descriptor: int, *, timeout_s: float | None = None) -> None:
        mode = os.fstat(descriptor).st_mode
        if timeout_s is not None and (stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)):
            raw: io.FileIO = _LossyPipe(descriptor, timeout_s)
        else:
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


class _LossyPipe(io.FileIO):
    def __init__(self, descriptor: int, timeout_s: float) -> None:
        super().__init__(descriptor, "w", closefd=False)
        self._timeout_ms = 1000 * timeout_s
        self._dropped = 0
        self._target = descriptor
        # Another process may fill the pipe between the poll and the write. Linux can reopen it for us alone.
        with contextlib.suppress(OSError):
            self._target = os.open(f"/proc/self/fd/{descriptor}", os.O_WRONLY | os.O_NONBLOCK)
        self._poll = select.poll()
        self._poll.register(self._target, select.POLLOUT)

    def write(self, data: Any) -> int:
        """Write what the reader accepts in time, and report everything as written."""
        rest = view = memoryview(data).cast("B")
        with contextlib.suppress(OSError):
            while rest and self._poll.poll(0 if self._dropped else self._timeout_ms):
                with contextlib.suppress(BlockingIOError):
                    if self._dropped:
                        os.write(self._target, b"\n[meshnode: dropped %d bytes that nobody read]\n" % self._dropped)
                        self._dropped = 0
                    else:
                        rest = rest[os.write(self._target, rest[: select.PIPE_BUF]) :]
        self._dropped += len(rest)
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
