"""Reports what the job's Python makes up to its gateway, and reads the choices of earlier attempts.

The gateway masks the reported values when it matches requests; see `meshnode.jobs.replay.notes` for the files.
The script always gets real random values and the real time.
"""

from __future__ import annotations

import functools
import itertools
import json
import os
import re
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from _meshnode_hooks import wrap  # type: ignore[import-not-found] # top-level in a job

FOLDER = "_MESHNODE_JOB_NOTES"  # the variable that names the folder
CODE_LENGTHS = range(8, 129)  # shorter ones occur in data by chance
MAX_CODES = 500_000  # per process, to bound the file
_MINUTE = re.compile(r"%-?[MTRXc]")
_DAY = re.compile(r"%-?[deFDx]")

_codes = itertools.count()
_began_at = time.time()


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


def _strftime(strftime: Callable[..., str], layout: str, *moment: Any) -> str:
    """Note the current time in any layout. `datetime` formats through this function too."""
    text = strftime(layout, *moment)
    if _MINUTE.search(layout):
        fields = 5
    elif _DAY.search(layout):
        fields = 3
    else:
        return text
    if 5 <= len(text) <= 200 and (zone := _zone_of(tuple(moment[0]) if moment else None, fields)):
        _note_time(text, f"{re.sub(r'[0-9]{6}', '', layout)} {zone}")  # `datetime` has filled in the microseconds
    return text


def _zone_of(moment: Any, fields: int) -> str:
    """Return "here" if this process ran at a moment, else the offset of a time zone in which it is now, if any."""
    now = time.time()
    if moment is None or any(
        clock(_began_at)[:fields] <= moment[:fields] <= clock(now)[:fields] for clock in (time.localtime, time.gmtime)
    ):
        return "here"
    if abs(moment[0] - time.gmtime(now).tm_year) > 1:
        return ""
    offset_s = round(time.mktime(time.struct_time((*moment[:8], -1))) + time.localtime(now).tm_gmtoff - now)
    quarters, rest_s = divmod(offset_s + 2, 900)
    return f"{quarters / 4:+g}" if rest_s <= 2 and abs(quarters) <= 14 * 4 else ""


@functools.lru_cache(64)  # a logger formats the same second many times
def _note_time(text: str, layout: str) -> None:
    note("time", text, layout)


def install() -> None:
    """Hook the sources of random codes and formatted times."""
    note("zone", time.localtime().tm_gmtoff)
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
    wrap("time", "strftime", _strftime)
