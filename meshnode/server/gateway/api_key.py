"""The key that clients of the mesh's models bear. It asks models, and does nothing else.

A user's nodes on one machine share it, and it outlives them: who has put it into the settings of a chat page need not
do so again after each start.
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

_CALLED = "model key file"


def model_key(path: Path | None) -> str:
    """What the file holds; without one the user's own key, made when it is first asked for.

    Raises ConfigError for a file that was named and can't be read, or whose key could be guessed.
    """
    if path is not None:
        return node_token(path, _CALLED)
    # Known by its beginning as a key: where one slips into a text, it is hidden (`meshnode.core.text.redaction`).
    key = f"sk-mesh-{secrets.token_urlsafe(32)}"
    try:
        own = state_dir() / "model.key"
        if not own.exists():
            _make(own, key)
        return node_token(own, _CALLED)
    except (OSError, ConfigError) as error:
        # Nobody asked for this file, so it keeps no node from starting.
        log.warning("the model key lasts only until this node ends", why=str(error))
        return key


def _make(path: Path, key: str) -> None:
    """Write the file, whole and for its owner only. Another node may be first: then it stays that one's."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with contextlib.suppress(FileExistsError):
        write_atomic(path, f"{key}\n".encode(), overwrite=False)
