"""The record of a local cluster, and the places of its files.

`cluster.json` in the runtime directory has each process id and start time, so that `down` stops exactly the processes
that `up` started. Logs and data go to the cache directory.

The record of an earlier release stays in its place while its nodes run, so that its commands find them too.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from meshnode.core.host.node_registry import (
    cluster_file,
    cluster_file_in,
    cluster_record,
    is_running_here,
    write_private,
)
from meshnode.core.host.process_records import lock_holder, origin
from meshnode.core.host.runtime_directory import runtime_dir, runtime_paths
from meshnode.core.host.user_directories import cache_dir
from meshnode.errors import DirectoryInUse

Process = dict[str, Any]  # see `meshnode.testing.processes`


class ClusterRecord:
    """The contents of `cluster.json`.

    nodes: each also has its "port", "data_dir", "key_file", "app", "folder" and "workers".
    setup: the fields of `Setup`. kept: the value of --data-dir. scratch: the directory for all other data.
    """

    def __init__(self) -> None:
        self.file = cluster_file()
        self._load(cluster_record())
        if not self.nodes:
            self.file = cluster_file_in(runtime_dir())

    @property
    def directory(self) -> Path:
        """The directory for the mesh key and the data of new nodes."""
        return Path(self.kept or self.scratch)

    @property
    def processes(self) -> list[Process]:
        """The nodes and the stand-in model."""
        return [*self.nodes.values(), *filter(None, [self.stand_in])]

    def files_of(self, name: str) -> tuple[Path, Path]:
        """Return a process's log and ready file."""
        logs = _logs_of(self.file)
        logs.mkdir(mode=0o700, parents=True, exist_ok=True)
        return logs / f"{name}.log", self.file.with_name(f"{name}.ready")

    def save(self) -> None:
        """Write the record."""
        content = {"setup": self.setup, "stand_in": self.stand_in, "kept": self.kept, "scratch": self.scratch}
        self.file.parent.mkdir(mode=0o700, exist_ok=True)
        write_private(self.file, {"nodes": list(self.nodes.values()), **(content if self.processes else {})})

    def move_if_stopped(self) -> None:
        """Save the record in the runtime directory, unless it is an earlier release's whose nodes still run."""
        former = self.file
        if not any(map(is_running_here, self.nodes.values())):
            self.file = cluster_file_in(runtime_dir())
        self.save()
        if self.file != former:
            former.unlink(missing_ok=True)

    def check_unused(self) -> None:
        """Raise DirectoryInUse if any node runs on the data that `clear` deletes."""
        locks = [lock for directory in self._disposable for lock in sorted(directory.glob("*/lock"))]
        holders = {lock.parent: lock_holder(lock) for lock in locks}
        in_use = [f"{data_dir.name} ({holder})" for data_dir, holder in holders.items() if holder]
        if in_use:
            raise DirectoryInUse(
                f"nodes that the cluster's record lacks are running on its data: {', '.join(in_use)}; "
                "stop them with `kill`, and then `meshnode cluster up` continues with that data, or `down` deletes it"
            )

    @property
    def _disposable(self) -> tuple[Path, Path]:
        return Path(self.scratch), self.file.with_name("cluster-data")  # the latter is an earlier release's

    def clear(self) -> None:
        """Forget the cluster, and delete the data that the user did not ask to keep. Raises DirectoryInUse."""
        self.check_unused()
        for process in self.processes:
            Path(process["ready_file"]).unlink(missing_ok=True)
        for directory in self._disposable:
            shutil.rmtree(directory, ignore_errors=True)
        self._load({})

    def _load(self, content: dict[str, Any]) -> None:
        self.nodes: dict[str, Process] = {node["name"]: node for node in content.get("nodes", ())}
        self.stand_in: Process | None = content.get("stand_in")
        self.setup: dict[str, Any] = content.get("setup", {})
        self.kept: str | None = content.get("kept")
        self.scratch: str = content.get("scratch") or str(_find_scratch())


def _logs_of(file: Path) -> Path:
    """Return the log directory of a record. A host with a folder of its own for the record has one for logs too."""
    logs = cache_dir().absolute() / "cluster"
    return logs if file.parent in runtime_paths() else logs / file.parent.name


def _find_scratch() -> Path:
    """Return the data of a cluster whose record is lost, or else the place for that of a new one."""
    candidates = []
    for file in map(cluster_file_in, [runtime_dir(), *runtime_paths()]):
        # Other hosts and runtime directories may share the cache.
        owner = hashlib.sha256(ascii((origin()["host"], str(file.absolute()))).encode()).hexdigest()
        candidates.append(_logs_of(file) / f"data-{owner[:8]}")
    return next(filter(os.path.exists, candidates), candidates[0])


@contextlib.contextmanager
def locked_record() -> Iterator[ClusterRecord]:
    """Lock and yield the record, and write it back even on error. Raises DirectoryInUse if it was lost."""
    with open(runtime_dir() / "cluster.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        record = ClusterRecord()
        if not record.nodes:
            record.check_unused()
        try:
            yield record
        finally:
            record.save()
