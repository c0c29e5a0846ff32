"""The record of a local cluster, and the places of its files.

`cluster.json` in the runtime directory has each process id and start time, so that `down` stops exactly the processes
that `up` started. Data goes to the state directory, and logs to the cache directory.

The record of an earlier release stays in its place while its nodes run, so that its commands find them too.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from meshnode.core.host.detached_process import wait_until
from meshnode.core.host.node_registry import (
    cluster_file,
    cluster_file_in,
    cluster_record,
    is_running_here,
    stored_cluster_nodes,
    write_private,
)
from meshnode.core.host.process_records import lock_holder, origin
from meshnode.core.host.runtime_directory import runtime_dir, runtime_paths
from meshnode.core.host.user_directories import cache_dir, state_dir
from meshnode.errors import DirectoryInUse, StorageError

KEY_FILE = "cluster.key"
_RELEASE_S = 5.0

Process = dict[str, Any]  # see `meshnode.testing.processes`


class ClusterRecord:
    """The contents of `cluster.json`.

    nodes: each also has its "port", "data_dir", "key_file", "app", "folder" and "workers".
    setup: the fields of `Setup`. kept: the value of --data-dir. scratch: the directory for data without that flag.
    ports: the base ports of the nodes that `down` has stopped, by name.
    """

    kept: str | None
    scratch: str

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
        write_private(self.file, {"nodes": list(self.nodes.values()), "ports": self.ports, **content})

    def move_if_stopped(self) -> None:
        """Move the record and the data to their current places, unless nodes still run on them."""
        former = self.file
        if not any(map(is_running_here, self.nodes.values())):
            self._gather_data()
            self.file = cluster_file_in(runtime_dir())
        self.save()
        if self.file != former:
            former.unlink(missing_ok=True)

    def check_unused(self) -> None:
        """Raise DirectoryInUse if any node runs on the cluster's data."""
        locks = [path / "lock" for path in self._data_dirs()]
        if self.nodes:  # a killed process has ended before its last thread has closed its files
            wait_until(lambda: not any(map(lock_holder, locks)), _RELEASE_S)
        holders = {lock.parent.name: lock_holder(lock) for lock in locks}
        in_use = [f"{name} ({holder})" for name, holder in holders.items() if holder]
        if in_use:
            raise DirectoryInUse(
                f"nodes that the cluster's record lacks are running on its data: {', '.join(in_use)}; "
                "stop them with `kill`, and then `meshnode cluster up` continues with that data"
            )

    def forget_processes(self) -> None:
        """Forget the stopped processes, with their flags and API keys. Raises DirectoryInUse or StorageError."""
        self.move_if_stopped()
        for process in self.processes:
            Path(process["ready_file"]).unlink(missing_ok=True)
        ports = self.ports | {name: node["port"] for name, node in self.nodes.items() if "port" in node}
        self._load({"kept": self.kept, "scratch": self.scratch, "ports": ports})

    def delete_data(self) -> None:
        """Delete the data of the forgotten processes. Other files in a --data-dir stay."""
        for path in self._data_dirs():
            shutil.rmtree(path)
        (self.directory / KEY_FILE).unlink(missing_ok=True)

    def _data_dirs(self) -> list[Path]:
        recorded = [Path(node["data_dir"]) for node in self.nodes.values() if "data_dir" in node]
        stored = [lock.parent for lock in sorted(self.directory.glob("node-*/lock"))]
        return [path for path in dict.fromkeys([*recorded, *stored]) if path.is_dir()]

    def _gather_data(self) -> None:
        """Move all data into `directory`: from the cache, where 0.9.0 had it, or from before a --data-dir was given."""
        self.check_unused()
        paths = self._data_dirs()
        paths += {path.with_name(KEY_FILE) for path in paths}
        if self.kept is None and Path(self.scratch).is_relative_to(cache_dir().absolute()):
            self.scratch = str(_scratch_places()[0])
        moved = {str(path): str(_move_into(self.directory, path)) for path in paths}
        for entry in (self.setup, *self.nodes.values()):
            for field in entry.keys() & {"data_dir", "key_file"}:
                entry[field] = moved.get(entry[field], entry[field])

    def _load(self, content: dict[str, Any]) -> None:
        self.nodes: dict[str, Process] = {node["name"]: node for node in content.get("nodes", ())}
        self.stand_in: Process | None = content.get("stand_in")
        self.setup: dict[str, Any] = content.get("setup", {})
        self.kept = content.get("kept")
        self.ports: dict[str, int] = content.get("ports", {})
        self.scratch = content.get("scratch") or str(_find_scratch())


def _move_into(directory: Path, path: Path) -> Path:
    """Move a file or folder, if it exists and its name is free there, and return its place. Raises StorageError."""
    target = directory / path.name
    if path.exists() and not target.exists():
        partial = directory / f".{path.name}.moving"  # between file systems, a move is a copy that can break off
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            shutil.move(path, partial)
            partial.rename(target)
        except OSError as error:
            raise StorageError(f"cannot move {path} to {partial}: {error}; move it to {target} yourself") from None
        return target
    return path if path.exists() else target


def _logs_of(file: Path) -> Path:
    """Return the log directory of a record. A host with a folder of its own for the record has one for logs too."""
    logs = cache_dir().absolute() / "cluster"
    return logs if file.parent in runtime_paths() else logs / file.parent.name


def _scratch_places() -> list[Path]:
    """Return the place for the cluster's data, then those of other runtime directories, and then those of 0.9.0."""
    files = list(map(cluster_file_in, [runtime_dir(), *runtime_paths()]))
    places = [state_dir().absolute() / "cluster" / _data_name(file) for file in files]
    return [*places, *(_logs_of(file) / _data_name(file) for file in files)]


def _data_name(record_file: Path) -> str:
    # Other hosts and runtime directories may share the home directory.
    owner = hashlib.sha256(ascii((origin()["host"], str(record_file.absolute()))).encode()).hexdigest()
    return f"data-{owner[:8]}"


def _find_scratch() -> Path:
    """Return the data of a cluster whose record is lost, or else the place for that of a new one."""
    places = _scratch_places()
    return next((place for place in places if stored_cluster_nodes(str(place))), places[0])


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
