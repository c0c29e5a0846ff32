"""The files that a restarted script gets back: its kept folder, and the paths given with `--keep`."""

from __future__ import annotations

import asyncio
import os
import posixpath
from collections.abc import Callable, Sequence
from fnmatch import fnmatchcase
from pathlib import Path

from meshnode.detached.chunks import Read
from meshnode.errors import InvalidInput, StorageError
from meshnode.jobs.changes import Scanner, folders_of
from meshnode.jobs.result_list import StoredFile, read_contents
from meshnode.jobs.workspace import OWN_FILES, Workspace
from meshnode.recovery import Reason
from meshnode.shipping.project import Project
from meshnode.shipping.verified_files import set_modified


class KeptFiles:
    """Matches and restores the kept files. keep: paths or patterns, as the script names them. Raises InvalidInput."""

    def __init__(self, keep: Sequence[str]) -> None:
        self._patterns = ["kept", *map(_in_workspace, keep)]

    def includes(self, path: str) -> bool:
        """Return whether a path in the workspace is kept."""
        paths = [path, *folders_of(path)]
        return any(one == pattern or fnmatchcase(one, pattern) for pattern in self._patterns for one in paths)

    def may_include(self, path: str) -> bool:
        """Return whether a path is kept, or is a folder above a kept path. A project's caches are not meant by "."."""
        return any(
            f"{path}/".startswith(f"{one}/") or one.startswith(f"{path}/") for one in self._patterns if one != "project"
        )

    async def restore(
        self, read: Read, files: Sequence[StoredFile], root: Path, warn: Callable[[str], None]
    ) -> list[StoredFile]:
        """Write the kept ones of the stored files into a workspace, and return them. Raises OSError or StorageError."""
        restored = []
        for file in (one for one in files if self.includes(one.path)):
            target = await asyncio.to_thread(_make_room, root / file.path)
            mode = 0o777 if file.executable else 0o666
            try:
                with open(os.open(target, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as written:  # noqa: ASYNC230
                    async for data in read_contents(read, [file]):
                        await asyncio.to_thread(written.write, data)
            except StorageError as error:
                if error.reason != Reason.FILE_REPLACED:
                    raise
                await asyncio.to_thread(target.unlink)
                warn(f"{file.name} is not restored, because it was being replaced when this job was backed up")
            else:
                restored.append(file)
        await asyncio.to_thread(_restore_times, restored, root)
        return restored

    def restore_unstored(self, earlier: Workspace, root: Path) -> int:
        """Link the kept files that the previous attempt could not store into a workspace, and count them. Blocks."""
        found, others = Scanner(earlier.root, Project([]), self.may_include).changed_files()
        paths = {path for path in found | others if self.includes(path)} - earlier.unfinished_files()
        for path in paths:
            os.link(earlier.root / path, _make_room(root / path), follow_symlinks=False)
        return len(paths)


def _restore_times(files: Sequence[StoredFile], root: Path) -> None:
    """Set the modification times. A folder gets that of its newest file."""
    ordered = sorted(files, key=lambda one: one.modified_ns)
    for path, modified_ns in {
        path: one.modified_ns for one in ordered for path in (one.path, *folders_of(one.path))
    }.items():
        set_modified(root / path, modified_ns)


def _in_workspace(path: str) -> str:
    is_home = path.startswith("~/")
    inner = posixpath.normpath(posixpath.join("home", path[2:]) if is_home else posixpath.join("project", path))
    if not path or not path.isprintable() or inner.partition("/")[0] in ("", ".", "..", *OWN_FILES):
        raise InvalidInput(
            f"cannot keep {path!r}; give a path relative to the job's folder, or one that starts with ~/"
        )
    return inner


def _make_room(target: Path) -> Path:
    target.parent.mkdir(parents=True, exist_ok=True)
    target.unlink(missing_ok=True)
    return target
