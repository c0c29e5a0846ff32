"""Detects shared filesystems, on which SQLite cannot use WAL."""

from __future__ import annotations

import re
from pathlib import Path

from meshnode.core.host.system_info import from_psutil

MOUNTS = Path("/proc/self/mountinfo")  # Linux; man 5 proc_pid_mountinfo

#: Filesystems shared between machines, or between a host and its guests.
_SHARED = frozenset(
    (
        "9p",
        "afpfs",
        "afs",
        "beegfs",
        "ceph",
        "cifs",
        "gfs2",
        "glusterfs",
        "gpfs",
        "lustre",
        "macfuse",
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
        "webdav",
    )
)
_ESCAPED = re.compile(r"\\([0-7]{3})")


def is_shared(path: Path) -> bool:
    """Return whether a path is on a network or host-shared filesystem."""
    kind = _kind_of(path)
    return kind in _SHARED or kind.startswith("fuse.")  # sshfs, rclone, s3fs and the like; a local disk is fuseblk


def _kind_of(path: Path) -> str:
    """Return a path's filesystem type, or "" if unknown."""
    resolved = path.resolve()
    best, found = -1, ""
    for point, kind in _mounts():
        # A later mount on the same point hides an earlier one.
        if resolved.is_relative_to(point) and len(point.parts) >= best:
            best, found = len(point.parts), kind
    return found


def _mounts() -> list[tuple[Path, str]]:
    """Return each mount point with its filesystem type, in the order of mounting."""
    try:
        lines = MOUNTS.read_text(errors="surrogateescape").splitlines()
    except OSError:
        partitions = from_psutil(lambda psutil: psutil.disk_partitions(all=True)) or ()
        return [(Path(one.mountpoint), one.fstype) for one in partitions]
    fields = ((line.split(" ")[4], line.partition(" - ")[2].split(" ")[0]) for line in lines)
    return [(Path(_ESCAPED.sub(lambda code: chr(int(code[1], 8)), point)), kind) for point, kind in fields]
