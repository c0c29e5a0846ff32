"""The workspaces that stay on a host because they have files that were not stored. All methods block.

They stay until their job is deleted.
"""

from __future__ import annotations

import os
import shutil
import stat
import threading
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path

from meshnode.errors import MeshError
from meshnode.jobs import process
from meshnode.jobs.changes import Stamp
from meshnode.jobs.workspace import OWN_FILES, Workspace

MAX_NAMED = 3
_collecting = threading.Lock()


class UnstoredFolders:
    """The folders `unstored/RUN-ATTEMPT`, beside `jobs`."""

    def __init__(self, jobs: Path) -> None:
        self._jobs = jobs
        self._folder = jobs.with_name("unstored")

    def link(self, run_id: str, attempt: int) -> Path:
        """Return the path at which an attempt's workspace stays."""
        return self._folder / f"{run_id}-{attempt}"

    def interrupted(self) -> set[str]:
        """Return the jobs that have a workspace here whose last changes were not stored."""
        return {_job_of(link) for link in self._folder.glob("*") if Workspace(link).attempt}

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

    def with_results(self) -> list[Path]:
        """Return the workspaces that have the only copy of a result file."""
        return sorted(link for link in self._folder.glob("*") if Workspace(link).has_results)

    def retain(
        self, workspace: Workspace, link: str, files: Mapping[str, Stamp], *, has_results: bool, has_succeeded: bool
    ) -> bool:
        """Delete a workspace except for these files, and return whether they stay. has_results: among the files."""
        if not files:
            workspace.remove()
            return False
        _delete_except(workspace, files)
        with suppress(OSError):  # `collect` tries again
            workspace.move(Path(link))
            workspace.attempt = 0
            if has_results:
                workspace.mark_results()
        if not has_succeeded and _fills_disk(workspace.root, workspace.size()):  # the node could not even record that
            workspace.remove()
        return workspace.root.exists()

    def delete(self, run_ids: Collection[str]) -> None:
        """Delete the workspaces of these jobs."""
        for link in list(self._folder.glob("*")):
            if _job_of(link) in run_ids:
                Workspace(link).remove()


def refuse_if_results_stay(apps: Path | None) -> None:
    """Raise MeshError if a host that is about to retire has result files. apps: its folder of `--accept-apps`."""
    folders = [] if apps is None else UnstoredFolders(apps.absolute() / "jobs").with_results()
    if folders:
        more = f" and {len(folders) - MAX_NAMED:,} more beside them" if folders[MAX_NAMED:] else ""
        raise MeshError(
            f"only this host has the result files in {', '.join(map(str, folders[:MAX_NAMED]))}{more}; "
            "copy what you need and delete those folders or their jobs, or add --force"
        )


def _job_of(link: Path) -> str:
    return link.name.rpartition("-")[0]


def _delete_except(workspace: Workspace, files: Mapping[str, Stamp]) -> None:
    """Delete a workspace's regular files, except for these and those that links among them lead to."""
    links = (path for path, stamp in files.items() if stat.S_ISLNK(stamp.mode))
    targets = {Path(os.path.realpath(workspace.root / path)) for path in links}
    for top, prefix in ((workspace.root, ""), (workspace.temporary, "tmp")):
        for folder, _, names in os.walk(top):
            for file in (Path(folder, name) for name in names):
                path = str(Path(prefix, file.relative_to(top)))
                if path not in files and path not in OWN_FILES and targets.isdisjoint((file, *file.parents)):
                    with suppress(OSError):
                        if not file.is_symlink():
                            file.unlink()


def _fills_disk(root: Path, size: int) -> bool:
    with suppress(OSError):
        return size > process.RESERVE_BYTES // 32 and shutil.disk_usage(root).free < process.RESERVE_BYTES
    return False
