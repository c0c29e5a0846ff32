"""The record of a local cluster, and the places of its files.

`cluster.json` in the runtime directory has each process id and start time, so that `down` stops exactly the processes
that `up` started. Logs and data go to the cache directory, because the runtime directory is often in memory.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from meshnode.core.host.node_registry import cache_dir, cluster_file, cluster_record, runtime_dir, write_private
from meshnode.core.host.process_records import origin

Process = dict[str, Any]  # see `meshnode.testing.processes`


class ClusterRecord:
    """The contents of `cluster.json`.

    nodes: each also has its "port", "data_dir", "key_file", "app", "folder" and "workers", unless an earlier release
    started it. setup: the fields of `Setup`. kept: the value of --data-dir. scratch: the directory for all other data.
    """

    def __init__(self) -> None:
        self._file = cluster_file()
        self._file.parent.mkdir(mode=0o700, exist_ok=True)
        self._logs = cache_dir() / "cluster" / self._file.parent.relative_to(runtime_dir())
        self._load(cluster_record())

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
        self._logs.mkdir(mode=0o700, parents=True, exist_ok=True)
        return self._logs / f"{name}.log", self._file.with_name(f"{name}.ready")

    def save(self) -> None:
        """Write the record."""
        content = {"setup": self.setup, "stand_in": self.stand_in, "kept": self.kept, "scratch": self.scratch}
        write_private(self._file, {"nodes": list(self.nodes.values()), **(content if self.processes else {})})

    def clear(self) -> None:
        """Forget the cluster, and delete the data that the user did not ask to keep."""
        for process in self.processes:
            Path(process["ready_file"]).unlink(missing_ok=True)
        for directory in (self.scratch, self._file.with_name("cluster-data")):  # the latter is an earlier release's
            shutil.rmtree(directory, ignore_errors=True)
        self._load({})

    def _load(self, content: dict[str, Any]) -> None:
        self.nodes: dict[str, Process] = {node["name"]: node for node in content.get("nodes", ())}
        self.stand_in: Process | None = content.get("stand_in")
        self.setup: dict[str, Any] = content.get("setup", {})
        self.kept: str | None = content.get("kept")
        # Other hosts and runtime directories may share the cache. The name must outlast a reboot, unlike this record.
        owner = hashlib.sha256(ascii((origin()["host"], str(self._file.absolute()))).encode()).hexdigest()
        self.scratch: str = content.get("scratch") or str(self._logs.absolute() / f"data-{owner[:8]}")


@contextlib.contextmanager
def locked_record() -> Iterator[ClusterRecord]:
    """Lock and yield the record, and write it back even on error."""
    with open(runtime_dir() / "cluster.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        record = ClusterRecord()
        try:
            yield record
        finally:
            record.save()
