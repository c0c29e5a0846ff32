"""On-disk store of pushed apps. Changes are durable once a method returns.

    DIR/lock                      held by the running node
    DIR/state.json                the current and previous app; replaced atomically
    DIR/pushes.json               the pushes and rollbacks that absent hosts may have missed
    DIR/retained.json             older apps, each with the runs that may still use it
    DIR/000007-9f2c31d0a4be/      an app's files
    DIR/000007-9f2c31d0a4be.json  its manifest, for incremental pushes

A folder is written and verified before `state.json` refers to it. Only programs modify it afterwards.

DIR may also hold the user's files. A folder is deleted only if its manifest hashes to the digest in its name, so the
manifest is written first and deleted last.

An app before the previous one is retained if any run is unfinished or resumable at the push. A later push deletes it,
once those runs have ended and no worker has it loaded.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import io
import os
import re
import shutil
import stat
import time
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import IO

import msgspec

from channels import forks
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.host.atomic_files import sync_folder, write_atomic
from meshnode.core.host.private_files import private_opener
from meshnode.core.logs import get_logger
from meshnode.errors import ConfigError, InvalidInput, MeshError
from meshnode.shipping.bundle import File, check, digest_of
from meshnode.shipping.verified_files import write_verified

log = get_logger("meshnode.deploy")

STATE = "state.json"
LOCK = "lock"
RETAINED = "retained.json"
PUSHES = "pushes.json"
MAX_PUSHES = 16
_ENTRY = re.compile(r"([0-9]{6,})-([0-9a-f]{12})(\.json)?")


class FileChanges(msgspec.Struct, array_like=True, frozen=True):
    """The paths that differ between two deployments."""

    added: list[str] = []
    changed: list[str] = []
    removed: list[str] = []


class Deployment(msgspec.Struct, frozen=True):
    """A received app. sender: a node name. at: Unix time."""

    folder: str
    digest: str
    sender: str
    at: float


class AppStoreState(msgspec.Struct, frozen=True):
    """The current deployment and the rollback target. None means the host's own app, or no app."""

    current: Deployment | None = None
    previous: Deployment | None = None


class Push(msgspec.Struct, frozen=True):
    """A push or rollback, as its sender addressed it.

    serial: orders them; microseconds of Unix time, or more. tags: of the hosts it is for; None if it named hosts.
    Each host fills in the outcome. digest: its app afterwards; empty for its own. has_default: that has `app.py`.
    """

    serial: int
    tags: dict[str, str] | None = None
    skip_build: bool = False
    digest: str = ""
    has_default: bool = False


class PushLog(msgspec.Struct, frozen=True):
    """serial: of the last push that reached this host. pushes: the latest one to each set of tags."""

    serial: int = 0
    pushes: list[Push] = []


def has_default_app(files: Sequence[File]) -> bool:
    """Return whether files have the module that a host without the setting `app` loads."""
    return any(one.path in ("app.py", "app/__init__.py") for one in files)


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
    """The apps stored in one directory, created if missing. All methods block. Raises ConfigError."""

    def __init__(self, root: Path) -> None:
        self.root = root.absolute()
        self._held: IO[bytes] | None = None
        self.created = time.time()
        try:
            self.root.mkdir(mode=0o700, parents=True, exist_ok=True)
            _shut_out_other_writers(self.root)
            self.state = self._read_state()
            self._retained = self._read_retained()
            self.log = self._read_log()
        except OSError as error:
            raise ConfigError(f"{root}: cannot store apps there: {error.strerror}") from None

    def lock(self) -> None:
        """Lock the directory and remove incomplete pushes. Raises ConfigError."""
        held = forks.own(open(self.root / LOCK, "ab", opener=private_opener))  # noqa: SIM115 - held until `release`
        try:
            fcntl.flock(held, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            held.close()
            raise ConfigError(f"{self.root}: another node stores its apps there; choose another directory") from None
        self._held = held
        self.created = os.fstat(held.fileno()).st_mtime  # nothing writes to it
        self.prune()

    def release(self) -> None:
        """Unlock the directory."""
        if self._held is not None:
            self._held.close()

    @property
    def folder(self) -> Path | None:
        """The current app's folder, or None if no pushed app is current."""
        return self.root / self.state.current.folder if self.state.current is not None else None

    @property
    def digest(self) -> str:
        """The current app's digest; empty if no pushed app is current."""
        return "" if self.state.current is None else self.state.current.digest

    def files(self) -> list[File]:
        """Return the current app's files that are unmodified since the push."""
        current = self.state.current
        if current is None:
            return []
        found = []
        for one in self._manifest(current.folder):
            data = self._bytes_of(current.folder, one)
            if data is not None:
                found.append(one)
        return found

    def content(self, digest: str) -> list[File]:
        """Return a stored app's files with their data. Raises InvalidInput if it is gone or was modified."""
        name = "" if (folder := self.find([digest])) is None else folder.name
        files = [msgspec.structs.replace(one, data=self._bytes_of(name, one)) for one in self._manifest(name)]
        if not name or not files or any(one.data is None for one in files):
            raise InvalidInput("this host no longer has the files of that push; push again")
        return files

    def record(self, push: Push, *, is_applied: bool, undone: Deployment | None = None) -> None:
        """Add a push to the log. undone: the app that it has rolled back. Raises MeshError on a disk error."""
        pushes, current = self.log.pushes, self.state.current
        if is_applied and undone is not None:
            pushes = [one for one in pushes if one.digest != undone.digest]
        if is_applied and push.tags is not None:
            pushes = [one for one in pushes if not push.tags.items() <= (one.tags or {}).items()]
            has_default = current is None or has_default_app(self._manifest(current.folder))
            pushes.append(msgspec.structs.replace(push, digest=self.digest, has_default=has_default))
        self.log = PushLog(max(push.serial, self.log.serial), pushes[-MAX_PUSHES:])
        try:
            write_atomic(self.root / PUSHES, msgspec.json.encode(self.log))
        except OSError as error:
            raise MeshError(f"{self.root}: {error.strerror}") from None

    def write(self, files: Sequence[File], sender: str) -> tuple[Deployment, FileChanges]:
        """Write a new app folder without activating it.

        Raises InvalidInput or TooLarge for invalid files and MeshError on a disk error, leaving nothing behind.
        """
        check(files)
        before = self._files_by_path(self.state.current)
        deployment = Deployment(f"{self._next_number():06d}-{digest_of(files)}", digest_of(files), sender, time.time())
        folder = self.root / deployment.folder
        try:
            listing = msgspec.json.encode([msgspec.structs.replace(one, data=None) for one in files])
            write_atomic(self._listing_of(deployment.folder), listing)
            folder.mkdir(mode=0o700)
            for one in files:
                self._write_file(folder, one, before.get(one.path))
            sync_folder(self.root)
            for place, _, _ in os.walk(folder):
                sync_folder(Path(place))
        except BaseException as error:
            self._remove(deployment.folder)
            if isinstance(error, OSError):
                raise MeshError(f"the app can't be written to {self.root}: {error.strerror}") from None
            raise
        return deployment, _changes(before, {one.path: one for one in files})

    def changes_to(self, other: Deployment | None) -> FileChanges:
        """Compare the current app with another stored one."""
        return _changes(self._files_by_path(self.state.current), self._files_by_path(other))

    def find(self, digests: Collection[str]) -> Path | None:
        """Return the folder of a stored app with one of these digests."""
        names = [one.folder for one in (self.state.current, self.state.previous) if one is not None]
        return next((self.root / name for name in (*names, *self._retained) if files_of(name) in digests), None)

    def switch(self, deployment: Deployment | None, unfinished: Collection[str] = ()) -> None:
        """Make an app the current one, durably. Raises MeshError on a disk error.

        Pushing identical files leaves the rollback target unchanged. A replaced rollback target is retained until the
        `unfinished` runs have ended.
        """
        current = self.state.current
        is_same = current is not None and deployment is not None and current.digest == deployment.digest
        state = AppStoreState(deployment, self.state.previous if is_same else self.state.current)
        retained = {name: left for name, runs in self._retained.items() if (left := sorted({*runs} & {*unfinished}))}
        if unfinished and self.state.previous not in (None, state.current, state.previous):
            assert self.state.previous is not None
            retained[self.state.previous.folder] = sorted(unfinished)
        try:
            if retained != self._retained:
                write_atomic(self.root / RETAINED, msgspec.json.encode(retained))
                self._retained = retained
            write_atomic(self.root / STATE, msgspec.json.encode(state))
        except OSError as error:
            raise MeshError(f"{self.root}: {error.strerror}") from None
        self.state = state

    def prune(self, in_use: Collection[Path] = ()) -> None:
        """Remove all pushed apps except the current one, the previous one, and those retained or in use."""
        known = {one.folder for one in (self.state.current, self.state.previous) if one is not None}
        known |= {path.name for path in in_use} | self._retained.keys()
        with contextlib.suppress(OSError):
            for entry in list(self.root.iterdir()):
                name = entry.name.removesuffix(".json")
                if name not in known and self._was_pushed(name):
                    self._remove(name)

    def _was_pushed(self, folder: str) -> bool:
        match = _ENTRY.fullmatch(folder)
        return (
            match is not None and self._listing_of(folder).is_file() and digest_of(self._manifest(folder)) == match[2]
        )

    def _next_number(self) -> int:
        numbers = [int(match[1]) for entry in self.root.iterdir() if (match := _ENTRY.fullmatch(entry.name))]
        return max(numbers, default=0) + 1

    def _write_file(self, folder: Path, one: File, before: File | None) -> None:
        data = one.data
        if data is None and before is not None and before.digest == one.digest and self.state.current is not None:
            data = self._bytes_of(self.state.current.folder, before)
        if data is None:
            raise InvalidInput(f"{one.path!r} was not sent and is no longer on this host; push again")
        path = folder / one.path
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        if len(data) != one.size or not write_verified(path, one, io.BytesIO(data).read, is_durable=True):
            raise InvalidInput(f"{one.path!r} does not match its digest; push again")

    def _bytes_of(self, folder: str, one: File) -> bytes | None:
        """Return a file's content, or None if it has changed since the push."""
        with contextlib.suppress(OSError):
            path = self.root / folder / one.path
            if path.stat().st_size == one.size:
                data = path.read_bytes()
                return data if hashlib.sha256(data).digest() == one.digest else None
        return None

    def _files_by_path(self, deployment: Deployment | None) -> dict[str, File]:
        """Return a deployment's manifest entries by path."""
        return {one.path: one for one in self._manifest(deployment.folder)} if deployment is not None else {}

    def _manifest(self, folder: str) -> list[File]:
        try:
            return msgspec.json.decode(self._listing_of(folder).read_bytes(), type=list[File])
        except (OSError, *UNDECODABLE):
            return []

    def _listing_of(self, folder: str) -> Path:
        return self.root / f"{folder}.json"

    def _read_log(self) -> PushLog:
        path = self.root / PUSHES
        try:
            return msgspec.json.decode(path.read_bytes(), type=PushLog) if path.exists() else PushLog()
        except UNDECODABLE:
            raise ConfigError(f"{path} can't be read; move it, or name another directory in --accept-apps") from None

    def _read_retained(self) -> dict[str, list[str]]:
        path = self.root / RETAINED
        try:
            return msgspec.json.decode(path.read_bytes(), type=dict[str, list[str]]) if path.exists() else {}
        except UNDECODABLE:
            raise ConfigError(f"{path} can't be read; move it, or name another directory in --accept-apps") from None

    def _read_state(self) -> AppStoreState:
        path = self.root / STATE
        if not path.exists():
            return AppStoreState()
        try:
            state = msgspec.json.decode(path.read_bytes(), type=AppStoreState)
        except UNDECODABLE:
            raise ConfigError(f"{path} can't be read; remove it, and push the app again") from None
        if state == AppStoreState():
            raise ConfigError(f"{path} was not written by a node; move it, or name another directory in --accept-apps")
        if state.current is None:
            return state  # its first push was rolled back
        if not (self.root / state.current.folder).is_dir():
            raise ConfigError(f"{self.root / state.current.folder} is gone; remove {path}, and push the app again")
        if state.previous is not None and state.current.digest == state.previous.digest:
            return AppStoreState(state.current)  # older releases stored an identical app as the rollback target
        return state

    def _remove(self, folder: str) -> None:
        shutil.rmtree(self.root / folder, ignore_errors=True)
        self._listing_of(folder).unlink(missing_ok=True)


def files_of(folder: str) -> str:
    """Return the digest in the name of a stored app's folder."""
    return folder.rpartition("-")[2]


def _changes(before: dict[str, File], after: dict[str, File]) -> FileChanges:
    return FileChanges(
        sorted(after.keys() - before.keys()),
        sorted(
            path
            for path in after.keys() & before.keys()
            if (after[path].digest, after[path].executable) != (before[path].digest, before[path].executable)
        ),
        sorted(before.keys() - after.keys()),
    )
