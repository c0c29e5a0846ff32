"""The gateway's shared API key, which only grants access to models.

By default it is persistent and shared by a user's nodes on one machine, so clients need no reconfiguration after a
restart. Nodes follow changes to the key file, and the word "off" in it disables the key.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import time
from pathlib import Path

from meshnode.core.actor import Actor, acting_as
from meshnode.core.audit import audit
from meshnode.core.host.atomic_files import write_atomic
from meshnode.core.host.node_registry import SHARED_KEY_OFF, read_shared_key
from meshnode.core.host.setup_advice import start_with
from meshnode.core.host.user_directories import state_dir
from meshnode.core.logs import get_logger
from meshnode.core.text.redaction import register_secret
from meshnode.errors import ConfigError

log = get_logger("meshnode.gateway")

REREAD_INTERVAL_S = 0.5


def new_key() -> str:
    """Return a random key. The prefix lets `meshnode.core.text.redaction` recognize it."""
    return f"sk-mesh-{secrets.token_urlsafe(32)}"


class SharedKey:
    """The key in `path`, or the user's default key, which is created on first use.

    `file` is None if the key has no regular file. Raises ConfigError if `path` is unreadable or its key is weak.
    """

    def __init__(self, path: Path | None) -> None:
        path, self._key = _default_key() if path is None else (path, read_shared_key(path))
        self.file = path.absolute() if path is not None and os.path.isfile(path) else None
        self._read_at = time.monotonic()
        self._problem = ""
        register_secret(self._key)

    def current(self) -> str | None:
        """Return the key, or None if it is off. An unreadable or invalid file changes nothing."""
        if self.file is not None and (now := time.monotonic()) - self._read_at >= REREAD_INTERVAL_S:
            self._read_at = now
            self._reread(self.file)
        return self._key

    def replace(self, key: str | None) -> None:
        """Store a new key, or switch the key off. Raises ConfigError."""
        if self.file is None:
            raise ConfigError(f"this node's shared key is not in a regular file; {start_with('--model-key-file FILE')}")
        try:
            write_atomic(self.file.resolve(), f"{key or SHARED_KEY_OFF}\n".encode())
        except OSError as error:
            raise ConfigError(
                f"cannot write {self.file}: {error.strerror}; put a new key or the word {SHARED_KEY_OFF} into it"
            ) from None
        self._use(key)

    def _reread(self, file: Path) -> None:
        try:
            key = read_shared_key(file)
        except ConfigError as error:
            if str(error) != self._problem:
                log.warning("cannot reload the model key file; the shared key is unchanged", why=str(error))
            self._problem = str(error)
            return
        self._problem = ""
        with acting_as(Actor("key-file")):
            self._use(key)

    def _use(self, key: str | None) -> None:
        if key != self._key:
            self._key = key
            register_secret(key)
            audit("shared_key.rotate" if key else "shared_key.off", target=str(self.file))


def _default_key() -> tuple[Path | None, str | None]:
    try:
        path = state_dir() / "model.key"
        if not path.exists():
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            with contextlib.suppress(FileExistsError):  # another node created it first
                write_atomic(path, f"{new_key()}\n".encode(), overwrite=False)
        return path, read_shared_key(path)
    except (OSError, ConfigError) as error:
        # The user did not configure this file, so it must not prevent startup.
        log.warning("cannot use the model key file; using a temporary key until this node stops", why=str(error))
        return None, new_key()
