"""How a run's kind and program are shown. A job's program is its title: its command without secrets."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Sequence

from meshnode.core.text.redaction import hide_in_arguments
from meshnode.evaluation.request_rows import KIND as JOB

MAX_TITLE_CHARACTERS = 120
# A pattern does not match a key or a URL's password whose end is cut off.
_TRUNCATED_SECRET = re.compile(r"(?:(?<=://)[^/\s:@]*:[^/\s@]+|(?=[\w-]*\d)[\w-]{12,})…$")


def job_title(command: Sequence[str], secrets: Iterable[str] = ()) -> str:
    """Return a command's title. secrets: further values to hide."""
    line = shlex.join(hide_in_arguments(command, secrets))
    if len(line) > MAX_TITLE_CHARACTERS:
        return f"{line[: MAX_TITLE_CHARACTERS - 1]}…"
    return line


def shown_kind(kind: str) -> str:
    """Return a run's kind for display. Stores and JSON keep the spelling of earlier releases."""
    return "optimization" if kind == "optimisation" else kind


def shown_program(kind: str, program: str) -> str:
    """Return a stored run's program for display. Earlier releases stored a job's title with its secrets."""
    if kind != JOB:
        return program
    [title] = hide_in_arguments([program])
    return _TRUNCATED_SECRET.sub("…", title)
