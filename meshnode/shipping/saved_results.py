"""Remembers which files on this machine were saved as results of jobs, so that the next job does not ship them.

A file is identified by its inode, size and modification time. It thus stays a result when it is renamed to make way for
a newer one, and stops being one when its user edits it. Without the list, results are merely shipped.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from meshnode.core.host.atomic_files import write_atomic
from meshnode.core.host.user_directories import state_dir
from meshnode.core.text.text_files import read_leniently
from meshnode.errors import ConfigError

MAX_REMEMBERED = 100_000
_MAX_SCRIPT_BYTES = 1 << 20
_FILE = "saved-results"


def remember_results(files: Iterable[Path]) -> None:
    """Add files to the saved results."""
    with suppress(OSError, ConfigError):
        known = list(dict.fromkeys([*_saved_results(), *(_identity(file.stat()) for file in files)]))
        state_dir().mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomic(state_dir() / _FILE, "\n".join(known[-MAX_REMEMBERED:]).encode(), durable=False)


def result_filter(root: Path, out: Path | None, command: Sequence[str]) -> Callable[[str, os.stat_result], bool]:
    """Return a test for the saved results in a project's `results` folder, or in `out`, that a command does not name.

    A file that the command or its script names may be an input, as may the results that were saved elsewhere.
    """
    folders = ("results/", *([f"{os.path.relpath(out.resolve(), root)}/"] if out else []))
    saved = set(_saved_results())
    script = read_leniently(root / command[0], limit=_MAX_SCRIPT_BYTES) if command else ""

    def is_result(path: str, status: os.stat_result) -> bool:
        if not path.startswith(folders) or _identity(status) not in saved or path in script:
            return False
        return not any(path in word for word in command)

    return is_result


def _identity(status: os.stat_result) -> str:
    return f"{status.st_ino}:{status.st_size}:{status.st_mtime_ns}"


def _saved_results() -> list[str]:
    with suppress(OSError, ValueError, ConfigError):
        return (state_dir() / _FILE).read_text().split()
    return []
