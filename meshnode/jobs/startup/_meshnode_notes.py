"""Reports what the job's Python makes up to its gateway, and reads the choices of earlier attempts.

The gateway masks the reported values when it matches requests; see `meshnode.jobs.replay.notes` for the files.
The script always gets real random values.
"""

from __future__ import annotations

import functools
import itertools
import json
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from _meshnode_hooks import wrap  # type: ignore[import-not-found] # top-level in a job

FOLDER = "_MESHNODE_JOB_NOTES"  # the variable that names the folder
CODE_LENGTHS = range(8, 129)  # shorter ones occur in data by chance
MAX_CODES = 500_000  # per process, to bound the file

_codes = itertools.count()


def note(*fields: object) -> None:
    """Append a line to the attempt's notes."""
    with suppress(KeyError, OSError):
        file = os.open(os.path.join(os.environ[FOLDER], "notes"), os.O_WRONLY | os.O_APPEND)
        try:
            os.write(file, json.dumps(fields).encode() + b"\n")  # one write, so that concurrent lines do not mix
        finally:
            os.close(file)


@functools.lru_cache(None)
def recorded(kind: str) -> dict[str, list[Any]]:
    """Return the earlier attempts' choices of one kind, by the site that made them."""
    with suppress(KeyError, OSError, ValueError), open(os.path.join(os.environ[FOLDER], kind), "rb") as file:
        return dict(json.load(file))
    return {}


def _note_code(code: str) -> None:
    if len(code) in CODE_LENGTHS and next(_codes) < MAX_CODES:
        note("code", code)


def _code(make: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    made = make(*args, **kwargs)
    _note_code(made.hex() if isinstance(made, bytes) else str(made))
    return made


def _urandom(urandom: Callable[[int], bytes], size: int) -> bytes:
    made = urandom(size)
    # Longer ones are keys, not ids.
    if size <= 16 and sys._getframe(2).f_globals.get("__name__") not in ("uuid", "random", "secrets"):
        _note_code(made.hex())
    return made


def install() -> None:
    """Hook the sources of random codes."""
    for module, name in (
        ("uuid", "uuid1"),
        ("uuid", "uuid4"),
        ("secrets", "token_bytes"),  # also serves `token_hex`
        ("secrets", "token_urlsafe"),
        ("tempfile", "_RandomNameSequence.__next__"),
    ):
        wrap(module, name, _code)
    wrap("os", "urandom", _urandom)
    os.urandom.__module__ = "os"  # where pickle must find it
