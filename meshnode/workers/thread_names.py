"""Names a worker's threads after their jobs, so that the node can identify a job even if the process hangs.

This works only on Linux.
"""

from __future__ import annotations

import ctypes
import sys
from functools import cache
from pathlib import Path
from typing import Any

_PR_SET_NAME = 15  # prctl(2); 15 bytes at most
_JOB = b"job "


def name_thread(job: int) -> None:
    """Name this thread after its job."""
    if sys.platform == "linux":
        _prctl()(_PR_SET_NAME, b"%s%d" % (_JOB, job))


def job_of_thread(pid: int, thread: int) -> int | None:
    """Return the job that a thread is named after, if any. psutil does not report the names of threads."""
    try:
        name = Path(f"/proc/{pid}/task/{thread}/comm").read_bytes().strip()
    except OSError:
        return None
    number = name.removeprefix(_JOB)
    return int(number) if name.startswith(_JOB) and number.isdigit() else None


@cache
def _prctl() -> Any:
    return ctypes.PyDLL(None).prctl  # too fast to be worth releasing the GIL
