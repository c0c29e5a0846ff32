"""The gateway's API key, which only grants access to models.

It is persistent and shared by a user's nodes on one machine, so clients need no reconfiguration after a restart.
"""

from __future__ import annotations

import contextlib
import secrets
from pathlib import Path

import structlog

from meshnode.core.host.atomic_files import write_atomic
from meshnode.core.host.node_registry import node_token
from meshnode.core.host.user_directories import state_dir
from meshnode.errors import ConfigError

log = structlog.get_logger("meshnode.door")

_FILE_LABEL = "model key file"


def model_key(path: Path | None) -> str:
    """Return the key in `path`, or the user's default key, which is created on first use.

    Raises ConfigError if the given file is unreadable or its key is weak.
    """
    if path is not None:
        return node_token(path, _FILE_LABEL)
    # The prefix lets `meshnode.core.text.redaction` recognize and redact the key.
    key = f"sk-mesh-{secrets.token_urlsafe(32)}"
    try:
        own = state_dir() / "model.key"
        if not own.exists():
            _make(own, key)
        return node_token(own, _FILE_LABEL)
    except (OSError, ConfigError) as error:
        # The user did not configure this file, so it must not prevent startup.
        log.warning("cannot use the model key file; using a temporary key until this node stops", why=str(error))
        return key


def _make(path: Path, key: str) -> None:
    """Write the key file atomically with owner-only access, unless another node created it first."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with contextlib.suppress(FileExistsError):
        write_atomic(path, f"{key}\n".encode(), overwrite=False)
