"""Tells the process records of this host from those of others that share the home directory, as over NFS.

A record has "pid" and "started", and from `origin` also "host" and "where". Earlier releases wrote neither of these.
A host's name may change, so it never decides whether a process is running.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from meshnode.core.host.system_info import boot_id, pid_scope


def origin() -> dict[str, str]:
    """Return the name of this host, and the scope of its process ids, which is empty where it is only that name."""
    host, scope = os.uname().nodename, pid_scope()
    return {"host": host, "where": "" if scope == host else scope}


def may_be_local(record: Mapping[str, Any]) -> bool:
    """Return whether the record's process id can be looked up from this process."""
    return "where" not in record or record["where"] == origin()["where"]


def is_from_this_host(record: Mapping[str, Any]) -> bool:
    """Return whether the record is known to be from this PID namespace, or from an earlier boot of this host."""
    here, where = origin(), record.get("where")
    if where and where == here["where"]:
        return True
    return record.get("host") == here["host"] and not str(where).startswith(f"{boot_id()} ")


def lock_holder(path: Path) -> str | None:
    """Describe the process that holds a lock file, such as "process 7 on host-a". Returns None if none does."""
    try:
        with path.open("rb") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return f"process {file.read(300).decode('utf-8', 'replace').strip() or 'unknown'}"
    except OSError:  # the file is missing or unreadable, or the file system has no locks; the writer reports that
        pass
    return None
