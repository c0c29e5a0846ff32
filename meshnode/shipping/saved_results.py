"""Remembers which files on this machine were saved as results of jobs, so that the next job does not ship them.

A file is identified by its inode, size and modification time. It thus stays a result when it is renamed to make way for
a newer one, and stops being one when its user edits it. Without the list, results are merely shipped.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote, unquote

from meshnode.core.host.atomic_files import write_atomic
from meshnode.core.host.user_directories import state_dir
from meshnode.core.text.text_files import read_leniently
from meshnode.errors import ConfigError

MAX_REMEMBERED = 100_000
_MAX_SCRIPT_BYTES = 1 << 20
_FILE = "saved-results"


def remember_results(files: Iterable[Path], run_id: str, folder: Path) -> None:
    """Add the files that were saved from a job into a folder."""
    with suppress(OSError, ConfigError):
        added = (f"{_identity(file.stat())}|{run_id}|{quote(str(file.relative_to(folder)))}" for file in files)
        known = list(dict.fromkeys([*_saved_results(), *added]))
        state_dir().mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomic(state_dir() / _FILE, "\n".join(known[-MAX_REMEMBERED:]).encode(), durable=False)


def saved_from(run_id: str, folder: Path) -> set[str]:
    """Return the paths of the unchanged files that were saved from a job into a folder."""
    found = set()
    for identity, _, path in (one.partition(f"|{run_id}|") for one in _saved_results()):
        with suppress(OSError):
            if path and _identity((folder / unquote(path)).stat()) == identity:
                found.add(unquote(path))
    return found


def result_filter(root: Path, out: Path | None, command: Sequence[str]) -> Callable[[str, os.stat_result], bool]:
    """Return a test for the saved results in a project's `results` folder, or in `out`, that a command does not name.

    A file that the command or its script names may be an input, as may the results that were saved elsewhere.
    """
    folders = ("results/", *([f"{os.path.relpath(out.resolve(), root)}/"] if out else []))
    saved = {one.partition("|")[0] for one in _saved_results()}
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
