"""Locates exceptions in user code, and formats tracebacks without meshnode's frames.

Every message and traceback returned here is redacted.
"""

from __future__ import annotations

import os
import traceback
from pathlib import Path
from types import TracebackType

from channels.errors import Fault
from channels.text import kind_of
from meshnode.core.python_source import is_library
from meshnode.core.text.redaction import MAX_SECRET_BYTES, hide_in_text, redacted_message
from meshnode.errors import to_fault

#: Longer tracebacks are truncated at the start, because the end is the most informative part.
TRACEBACK_CHARACTERS = 20_000

_OURS = str(Path(__file__).parent.parent) + os.sep  # the whole package


def error_location(error: BaseException) -> str:
    """Return "file, line n" for the innermost frame of user code, or an empty string."""
    if isinstance(error, SyntaxError) and error.filename:
        return f"{error.filename}, line {error.lineno}"
    frames = [(frame.filename, frame.lineno) for frame in _frames(error.__traceback__)]
    user_frames = [location for location in frames if not is_library(location[0])]
    for file, line in reversed(user_frames or frames):
        return f"{file}, line {line}"
    return ""


def one_line(error: BaseException) -> str:
    """Return the exception's type and message on one line."""
    text = " ".join(
        (hide_in_text(str(error.msg)) if isinstance(error, SyntaxError) else redacted_message(error)).split()
    )
    return f"{kind_of(error)}: {text}" if text else kind_of(error)


def describe_exception(error: BaseException) -> tuple[str, str, str]:
    """Return an exception's type name, message and traceback, each bounded in size. Never raises."""
    return kind_of(error), redacted_message(error), user_traceback(error)


def redacted_fault(error: BaseException) -> Fault:
    """Convert an exception of a handler or tool to an error response, with secrets redacted."""
    fault = to_fault(error)
    return Fault(fault.code, redacted_message(error) or fault.message, fault.retry_after_s, fault.reason)


def user_traceback(error: BaseException, *, limit: int = 50) -> str:
    """Format a traceback without meshnode's frames, with at most `limit` frames per cause.

    Returns an empty string if the exception cannot be formatted.
    """
    try:
        # Redaction is slow on megabytes. The margin covers a secret that the final cut would split.
        tail = _user_traceback(error, limit)[-(TRACEBACK_CHARACTERS + MAX_SECRET_BYTES) :]
        return hide_in_text(tail)[-TRACEBACK_CHARACTERS:]
    except Exception:  # its attributes are user code, too
        return ""


def _user_traceback(error: BaseException, limit: int) -> str:
    report = traceback.TracebackException.from_exception(error, limit=-limit)
    seen: set[int] = set()
    todo: list[traceback.TracebackException | None] = [report]
    while todo:
        part = todo.pop()
        if part is None or id(part) in seen:
            continue
        seen.add(id(part))
        part.stack = traceback.StackSummary.from_list([frame for frame in part.stack if not _is_ours(frame.filename)])
        todo += [part.__cause__, part.__context__, *(part.exceptions or ())]
    return "".join(report.format())


def _frames(trace: TracebackType | None) -> list[traceback.FrameSummary]:
    return [frame for frame in traceback.extract_tb(trace) if not _is_ours(frame.filename)]


def _is_ours(file: str) -> bool:
    return file.startswith((_OURS, "<frozen importlib"))
