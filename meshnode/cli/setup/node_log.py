"""The log file of the background node: JSON lines, mixed with whatever its process printed."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

from meshnode.cli.common.output import print_line, print_status
from meshnode.core.host.node_registry import cluster_node_names, has_cluster
from meshnode.core.host.private_files import private_opener
from meshnode.core.host.saved_mesh import SavedMesh, mesh_directory
from meshnode.errors import ConfigError, MeshError

#: A larger log is moved to `node.log.1`.
ROTATE_BYTES = 16 << 20
_ERROR = "error: "
_POLL_S = 0.2
_ROTATE_INTERVAL_S = 5.0


def prepare(path: Path) -> int:
    """Rotate a large log, create a missing one owner-only, and return its size. Raises ConfigError."""
    try:
        rotate(path)
        with open(path, "ab", opener=private_opener) as file:
            return file.tell()
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}; make it writable") from None


def rotate(path: Path) -> None:
    """Move a large log's content to `NAME.1`. The file stays, because the node and its workers append to it."""
    with contextlib.suppress(OSError):  # there is no log, or no room for a copy
        if path.stat().st_size > ROTATE_BYTES:
            with path.open("r+b") as log, open(f"{path}.1", "wb", opener=private_opener) as copy:
                shutil.copyfileobj(log, copy)
                log.truncate(0)


def keep_rotating(path: Path) -> None:
    """Rotate the log for as long as this process runs."""
    while True:
        time.sleep(_ROTATE_INTERVAL_S)
        rotate(path)


def fatal_error(path: Path, offset: int) -> str | None:
    """Return the error with which the node exited, if it has logged one after `offset`."""
    last = _lines_after(path, offset)[-1]
    return last.removeprefix(_ERROR) if last.startswith(_ERROR) else None


def startup_warnings(path: Path, offset: int) -> Iterator[str]:
    """Yield the warnings about its seeds or sections of its settings that the node has logged after `offset`."""
    for line in _lines_after(path, offset):
        with contextlib.suppress(ValueError, RecursionError):
            match json.loads(line):
                case {"level": "warning", "event": str(warning), **fields} if fields.keys() & {"section", "seeds"}:
                    yield warning


def _lines_after(path: Path, offset: int) -> list[str]:
    with path.open("rb") as file:
        file.seek(offset)
        return file.read().decode(errors="replace").removesuffix("\n").split("\n")


def print_node_log(*, follow: bool) -> None:
    """Print the log as text. follow: keep printing, also across restarts."""
    saved = SavedMesh(mesh_directory())  # a first `up` that failed has left only its log
    of_cluster = "for the local cluster's: meshnode cluster logs"
    if not saved.log_file.exists():
        others = f"{of_cluster}; " if has_cluster() else ""
        raise MeshError(
            f"no node of `meshnode up` or `join` has a log here; {others}for a job's output: meshnode logs last"
        )
    if cluster_node_names():
        print_status(f"this is the log of the node of `meshnode up` or `join`; {of_cluster}")
    for line in _lines(saved.log_file, follow=follow):
        for part in readable(line).split("\n"):
            print_line(part)


def readable(line: str) -> str:
    """Format a JSON record as "time level event name=value", with any traceback below. Other lines stay as they are."""
    try:
        match json.loads(line):
            case {"timestamp": str(timestamp), "level": str(level), "event": event, **fields}:
                traceback = "".join(f"\n    {part}" for part in str(fields.pop("exception", "")).splitlines())
                details = "".join(f" {name}={json.dumps(value, ensure_ascii=False)}" for name, value in fields.items())
                message = " ".join(str(event).splitlines())
                return f"{timestamp[:19]}Z {level:<7} {message}{details}{traceback}"
    except ValueError, RecursionError:
        pass
    return line


def _lines(path: Path, *, follow: bool) -> Iterator[str]:
    while True:
        with path.open("rb") as file:
            while True:
                line = file.readline()
                if line.endswith(b"\n") or (line and not follow):
                    yield line.decode(errors="replace").rstrip("\n")
                    continue
                if not follow:
                    return
                opened = os.fstat(file.fileno())
                if path.exists() and (opened.st_size < file.tell() or not os.path.samestat(path.stat(), opened)):
                    break  # it was rotated or replaced
                file.seek(-len(line), os.SEEK_CUR)
                time.sleep(_POLL_S)
