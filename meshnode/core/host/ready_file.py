"""The file that `--ready-file` names: absent while a server starts, and written once it serves."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from meshnode.core.host.atomic_files import is_stream, write_atomic
from meshnode.errors import ConfigError, MeshError

_MAX_BYTES = 64 * 1024


def clear_ready_file(path: Path) -> None:
    """Remove the ready file of an earlier run. Raises ConfigError if the path holds anything else."""
    try:
        if is_stream(path) or not path.exists():
            return
        with path.open("rb") as file:
            content = file.read(_MAX_BYTES).strip()
        if content and not _is_ready_record(content):
            raise ConfigError(f"--ready-file {path} exists and is not a ready file; remove it or choose another file")
        path.resolve().unlink(missing_ok=True)
    except OSError as error:
        raise ConfigError(f"ready file {path}: {error.strerror}") from None


def write_ready_file(path: Path, record: Mapping[str, Any]) -> None:
    """Announce that the server is ready. Raises MeshError."""
    try:
        write_atomic(path, f"{json.dumps(record)}\n".encode(), mode=None, durable=False)
    except OSError as error:
        raise MeshError(f"ready file {path}: {error.strerror}") from None


def _is_ready_record(content: bytes) -> bool:
    try:
        record = json.loads(content)
    except ValueError, RecursionError:
        return False
    return isinstance(record, dict) and (not record or "pid" in record)
