"""The workspaces that stay on a host because they have files that were not stored. All methods block."""

from __future__ import annotations

import os
import shutil
import stat
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

from meshnode.jobs import process
from meshnode.jobs.changes import Stamp
from meshnode.jobs.result_list import RETAIN_DAYS
from meshnode.jobs.workspace import OWN_FILES, Workspace

RETAIN_S = RETAIN_DAYS * 86_400
RECOVERY_S = 600.0  # an interrupted workspace gets this long to be stored, whatever its size
_collecting = threading.Lock()


class UnstoredFolders:
    """The folders `unstored/RUN-ATTEMPT`, beside `jobs`. max_bytes: bounds them together."""

    def __init__(self, jobs: Path, max_bytes: int) -> None:
        self._jobs = jobs
        self._folder = jobs.with_name("unstored")
        self._max_bytes = max_bytes

    def link(self, run_id: str, attempt: int) -> Path:
        """Return the path at which an attempt's workspace stays."""
        return self._folder / f"{run_id}-{attempt}"

    def interrupted(self) -> set[str]:
        """Return the jobs that have a workspace here whose last changes were not stored."""
        return {link.name.rpartition("-")[0] for link in self._folder.glob("*") if Workspace(link).attempt}

    def collect(self, run_id: str = "*") -> bool:
        """Move the workspaces of interrupted attempts here. Return False if a command still runs in one."""
        is_complete = True
        for link in list(self._jobs.glob(run_id)):
            with _collecting, suppress(OSError):
                workspace = Workspace(link)
                try:
                    if not workspace.lock():
                        is_complete = False
                    elif attempt := workspace.attempt:
                        workspace.move(self.link(link.name, attempt))
                finally:
                    workspace.unlock()
        return is_complete

    def retain(self, workspace: Workspace, link: str, files: Mapping[str, Stamp]) -> float | None:
        """Delete a workspace except for these files, and return the Unix time until which they stay, if they do."""
        if not files:
            workspace.remove()
            return None
        if not any(stat.S_ISLNK(one.mode) for one in files.values()):  # a link may lead to any of the others
            for top, prefix in ((workspace.root, ""), (workspace.temporary, "tmp")):
                for folder, _, names in os.walk(top):
                    for path in (Path(prefix, os.path.relpath(folder, top), name) for name in names):
                        if str(path) not in files and str(path) not in OWN_FILES:
                            with suppress(OSError):
                                (workspace.root / path).unlink()
        with suppress(OSError):  # `collect` tries again
            workspace.move(Path(link))
            workspace.attempt = 0
        if _fills_disk(workspace.root, workspace.size()):  # only now, while its user is still told
            workspace.remove()
        self.expire()
        return time.time() + RETAIN_S if workspace.root.exists() else None

    def expire(self, is_deleted: Callable[[str], bool] = lambda _: False) -> None:
        """Delete the workspaces whose time is up or whose job is deleted, and the oldest of those that do not fit."""
        found = []
        for link in self._folder.glob("*"):
            with suppress(OSError):
                found.append((link.lstat().st_mtime, link))
        room = self._max_bytes
        for moved_at, link in sorted(found, reverse=True):
            workspace = Workspace(link)
            size = workspace.size()
            is_due = time.time() - moved_at > RETAIN_S or is_deleted(link.name.rpartition("-")[0])
            is_exempt = workspace.attempt and time.time() - moved_at < RECOVERY_S
            if is_due or (not is_exempt and size > room):
                workspace.remove()
            else:
                room = max(0, room - size)


def _fills_disk(root: Path, size: int) -> bool:
    with suppress(OSError):
        return size > process.RESERVE_BYTES // 32 and shutil.disk_usage(root).free < process.RESERVE_BYTES
    return False
