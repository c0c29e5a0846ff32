"""Detects shared filesystems, on which SQLite cannot use WAL."""

from __future__ import annotations

import re
from pathlib import Path

MOUNTS = Path("/proc/self/mountinfo")  # Linux; man 5 proc_pid_mountinfo

#: Filesystems shared between machines, or between a host and its guests.
_SHARED = frozenset(
    (
        "9p",
        "afs",
        "beegfs",
        "ceph",
        "cifs",
        "gfs2",
        "glusterfs",
        "gpfs",
        "lustre",
        "ncpfs",
        "nfs",
        "nfs4",
        "ocfs2",
        "orangefs",
        "panfs",
        "prl_fs",
        "smb2",
        "smb3",
        "smbfs",
        "vboxsf",
        "virtiofs",
        "vmhgfs",
    )
)
_ESCAPED = re.compile(r"\\([0-7]{3})")


def is_shared(path: Path) -> bool:
    """Return whether a path is on a network or host-shared filesystem."""
    kind = _kind_of(path)
    return kind in _SHARED or kind.startswith("fuse.")  # sshfs, rclone, s3fs and the like; a local disk is fuseblk


def _kind_of(path: Path) -> str:
    """Return a path's filesystem type, or "" if unknown."""
    try:
        lines = MOUNTS.read_text(errors="surrogateescape").splitlines()
    except OSError:
        return ""
    resolved = path.resolve()
    best, found = -1, ""
    for line in lines:
        mounted, _, described = line.partition(" - ")
        point = Path(_ESCAPED.sub(lambda code: chr(int(code[1], 8)), mounted.split(" ")[4]))
        # A later mount on the same point hides an earlier one.
        if resolved.is_relative_to(point) and len(point.parts) >= best:
            best, found = len(point.parts), described.split(" ")[0]
    return found
