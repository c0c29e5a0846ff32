"""Fills the `disk` fixture, and has examples for a run that then cannot be stored."""

import contextlib

DATA = [{"text": text, "answer": text[::-1]} for text in ("abc", "de", "f")]


def fill(disk):
    with contextlib.suppress(OSError):
        (disk / "filler").write_bytes(bytes(25 << 20))
    return disk / "filler"
