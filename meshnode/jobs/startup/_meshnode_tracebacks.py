"""Makes the paths in formatted tracebacks relative, since they differ between hosts and between jobs.

Agents such as DSPy's ReAct put a failed tool's traceback into their next prompt, which could otherwise never replay.
The tracebacks of uncaught exceptions and of `logging` do not pass through here.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable
from typing import Any

from _meshnode_hooks import wrap  # type: ignore[import-not-found] # top-level in a job

_FRAME = re.compile(r'(?<=File ")/[^"\n]+(?=", line )')
_NOTEBOOK_CELL = re.compile(r".*/ipykernel_\d+/")  # named after the kernel's process id


def _relative(match: re.Match[str]) -> str:
    folders = [os.environ.get("_MESHNODE_JOB_FOLDER", ""), *map(str, sys.path)]
    prefixes = [f"{form}/" for folder in folders if folder for form in (folder, os.path.realpath(folder))]
    length = max((len(prefix) for prefix in prefixes if match[0].startswith(prefix)), default=0)
    return _NOTEBOOK_CELL.sub("", match[0][length:])


def _format(original: Callable[..., list[str]], *args: Any, **kwargs: Any) -> list[str]:
    return [_FRAME.sub(_relative, text) for text in original(*args, **kwargs)]


def install() -> None:
    """Patch `traceback.format_exception`, which `format_exc` also calls."""
    wrap("traceback", "format_exception", _format)
