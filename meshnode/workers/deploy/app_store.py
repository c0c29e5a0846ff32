"""A host's directory of apps. Changes are durable once a method returns.

    DIR/lock                         held by the running node
    DIR/releases.json                the releases that it runs, so that it can start them before it reaches a leader
    DIR/app-folders/app-9f2c31d0a4be a release's files, and the working directory of its programs

DIR may also hold the user's files, and the apps of `earlier_apps`.
"""

from __future__ import annotations

import fcntl
import io
import os
import shutil
import stat
import uuid
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import IO, TYPE_CHECKING

import msgspec

from channels import forks
from consensus.machines.releases import Code, Release
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.host.atomic_files import sync_folder, write_atomic
from meshnode.core.host.private_files import private_opener
from meshnode.core.logs import get_logger
from meshnode.errors import AppError, ConfigError, StorageError
from meshnode.programs.app import App, load_app_aside
from meshnode.shipping.bundle import File
from meshnode.shipping.verified_files import write_verified
from meshnode.workers.deploy import earlier_apps

if TYPE_CHECKING:
    from meshnode.core.config.node import Config

log = get_logger("meshnode.deploy")

RECORD = "releases.json"
LOCK = "lock"
FOLDERS = "app-folders"


def _shut_out_other_writers(root: Path) -> None:
    """Make our own folder private if others can write to it, as after a Kubernetes mount. Raises ConfigError."""
    found = root.stat()
    if not found.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
        return
    if found.st_uid != os.getuid() or found.st_mode & stat.S_ISVTX:  # a sticky one, like /tmp, is meant to be shared
        raise ConfigError(f"{root}: writable by other users, who could run code as you; use a new folder of your own")
    root.chmod(0o700)  # not just go-w, because the files inside may be writable too
    log.warning("other users could write to the apps folder; it is now private", folder=str(root))


class AppStore:
    """The apps in one directory, created if missing. All methods block. Raises ConfigError.

    releases: those that the host ran last. own_location: its setting `app`.
    """

    def __init__(self, root: Path, own_location: str | None = None) -> None:
        self.root = root.absolute()
        self._own_location = own_location
        self._held: IO[bytes] | None = None
        record = self.root / RECORD
        try:
            self.root.mkdir(mode=0o700, parents=True, exist_ok=True)
            _shut_out_other_writers(self.root)
            if record.exists():
                self.releases = msgspec.json.decode(record.read_bytes(), type=list[Release])
            else:
                self.releases = earlier_apps.read_releases(self.root)
        except OSError as error:
            raise ConfigError(f"{root}: cannot store apps there: {error.strerror}") from None
        except UNDECODABLE:
            raise ConfigError(f"{record} can't be read; move it, or name another directory in --accept-apps") from None

    def lock(self) -> bool:
        """Lock the directory, or return False if another node has. Raises ConfigError if this one needs it."""
        held = forks.own(open(self.root / LOCK, "ab", opener=private_opener))  # noqa: SIM115 - held until `unlock`
        try:
            fcntl.flock(held, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            held.close()
            if self._own_location is None and not self.releases:
                return False  # hosts that run only jobs may share a directory
            raise ConfigError(f"{self.root}: another node stores its apps there; choose another directory") from None
        self._held = held
        return True

    def unlock(self) -> None:
        """Unlock the directory."""
        if self._held is not None:
            self._held.close()

    def location_of(self, code: Code) -> str:
        """Return the app that this host loads from a release's files; empty if they have none for it."""
        return code.location or self._own_location or code.fallback

    def find(self, code: Code) -> Path | None:
        """Return the folder of a release, if this host has it."""
        if not code.installs and (earlier := earlier_apps.folder_of(self.root, code.files)) is not None:
            return earlier
        folder = self._folder_of(code.files)
        return folder if folder.is_dir() else None

    def check_out(self, digest: str, files: Sequence[File]) -> Path:
        """Write verified files into their folder, completely or not at all. Raises StorageError."""
        folder = self._folder_of(digest)
        partial = folder.with_name(f"{uuid.uuid4().hex}-{digest}")
        try:
            for one in files:
                path = partial / one.path
                path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                write_verified(path, one, io.BytesIO(one.data or b"").read)
            for path in (*partial.rglob("*"), partial):  # after all writes, which is much faster than after each
                sync_folder(path)
            partial.rename(folder)
            sync_folder(folder.parent)
        except OSError as error:
            shutil.rmtree(partial, ignore_errors=True)
            if not folder.is_dir():  # otherwise another app with the same files was faster
                raise StorageError(f"cannot write the app to {self.root}: {error.strerror}; make room") from None
        return folder

    def save(self, releases: list[Release]) -> None:
        """Record the releases that the host runs. Raises OSError."""
        if releases != self.releases:
            write_atomic(self.root / RECORD, msgspec.json.encode(releases))
            self.releases = releases

    def discard_except(self, digests: Collection[str]) -> None:
        """Set all other folders aside. This is quick, so nothing can start to use one meanwhile. Raises OSError."""
        for folder in (self.root / FOLDERS).glob("*-*"):
            if folder.name.rpartition("-")[2] not in digests:
                folder.rename(folder.with_name(f"{uuid.uuid4().hex}.discarded"))

    def delete_discarded(self) -> None:
        """Delete the folders that were set aside."""
        for folder in (self.root / FOLDERS).glob("*.discarded"):
            shutil.rmtree(folder, ignore_errors=True)

    def _folder_of(self, digest: str) -> Path:
        return self.root / FOLDERS / f"app-{digest}"  # workers report the digest in the name


def open_app_store(config: Config) -> AppStore | None:
    """Open the app store, or return None if the node accepts no apps. Raises ConfigError."""
    if config.accept_apps is None:
        return None
    if config.insecure:
        raise ConfigError("accept_apps: requires a mesh with a key, or anyone could run code here; drop --insecure")
    if config.app is not None and (config.app.startswith("/") or ".." in config.app):
        raise ConfigError('accept_apps: set which app to load, relative to the pushed folder: app = "app:app"')
    if config.role != "node" or config.workers < 1:
        raise ConfigError("accept_apps: this node runs no programs; it needs the role node, and workers")
    return AppStore(config.accept_apps, config.app)


async def load_node_app(config: Config) -> App | None:
    """Load the app whose handlers, listeners and variables a node has: its unnamed release, or else its own.

    Raises ConfigError or AppError. A node that accepts apps starts without one instead of raising AppError.
    """
    store = open_app_store(config)
    if store is None:
        return None if config.app is None else await load_app_aside(config.app)
    code = next((one.code for one in store.releases if not one.name and one.is_current), None)
    folder = None if code is None else store.find(code)
    location = config.app if code is None or folder is None else store.location_of(code)
    try:
        return await load_app_aside(location, folder) if location else None
    except AppError as error:
        log.warning("this node starts without the handlers, listeners and variables of an app", why=str(error))
        return None
