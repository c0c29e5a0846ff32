"""A project: the manifest of a shipped folder, and its content as one stream of bytes."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import msgspec

from meshnode.core.config.secrets import ConfiguredSecrets
from meshnode.errors import InvalidInput, TooLarge
from meshnode.shipping.active_environment import ActiveEnvironment
from meshnode.shipping.bundle import File, check, check_path, digest_of
from meshnode.shipping.collect_files import CHUNK_BYTES, Layout, collect, read_chunks

MAX_PROJECT_FILES = 20_000
MAX_PROJECT_BYTES = 2**30


class Project(msgspec.Struct, frozen=True, omit_defaults=True):
    """The files of a folder, without their content, except for that of rewritten `.env` files.

    folders: those to create even if they get no file. links: the target of each, relative to the project.
    outer_dotenv: the settings of a `.env` above the folder. withheld: the variables removed from `.env` files.
    withheld_files: those that hold secrets. modified_ns: the modification times of files and folders.
    For a job: environment: its submitter's. key_names: the withheld variables that held a model vendor's key.
    exported: the names in its `env` that come from the shell. sealed: in a stored one; see `sealing`.
    sealed_files: in a stored one, all files in `sealed`. Before that, those to seal besides the `.env` files.
    """

    files: list[File]
    folders: list[str] = []
    links: dict[str, str] = {}
    outer_dotenv: bytes = b""
    withheld: list[str] = []
    withheld_files: list[str] = []
    modified_ns: dict[str, int] = {}
    environment: ActiveEnvironment | None = None
    key_names: list[str] = []
    exported: list[str] = []
    sealed: bytes = b""
    sealed_files: list[str] = []

    @property
    def digest(self) -> str:
        """Identifies the paths, modes and contents, in 32 hex digits."""
        return digest_of(self.files, 32)

    @property
    def size(self) -> int:
        """The length of the content stream."""
        return sum(one.size for one in self.files)

    def check(self) -> None:
        """Raise TooLarge or InvalidInput unless a received manifest is within the limits and has safe paths."""
        if self.files:
            check(self.files, MAX_PROJECT_FILES, MAX_PROJECT_BYTES)
        if len(self.folders) + len(self.links) > MAX_PROJECT_FILES:
            raise TooLarge(f"a project may have {MAX_PROJECT_FILES:,} empty folders and links; see .meshnodeignore")
        for path in (
            *self.folders,
            *self.links,
            *self.modified_ns,
            *(target for target in self.links.values() if target != "."),
        ):
            check_path(path)
        if any(one.size < 0 for one in self.files):
            raise InvalidInput("a file of the project has a negative size")


def scan_project(
    folder: Path,
    secrets: ConfiguredSecrets | None = None,
    *,
    may_be_empty: bool = False,
    secret_names: Collection[str] = (),
    is_result: Callable[[str, os.stat_result], bool] | None = None,
    named: Collection[str] = (),
) -> tuple[Project, list[str]]:
    """Return a folder's manifest, and the paths left out: first those that hold secrets, then the ignored ones.

    secret_names, is_result, named: see `Layout`. Raises InvalidInput, or TooLarge before reading any content.
    """
    layout = Layout(secret_names, is_result, named)
    files, excluded = collect(
        folder, secrets, MAX_PROJECT_FILES, MAX_PROJECT_BYTES, with_data=False, may_be_empty=may_be_empty, layout=layout
    )
    implied = {path.rpartition("/")[0] for path in (*(one.path for one in files), *layout.folders)}
    folders = [path for path in layout.folders if path not in implied]
    times = {}
    for path in (*(one.path for one in files), *layout.folders):
        with suppress(OSError):
            times[path] = (folder / path).stat().st_mtime_ns
    project = Project(files, folders, layout.links, layout.outer_dotenv, layout.withheld, layout.withheld_files, times)
    return project, excluded


def project_chunks(folder: Path, project: Project) -> Iterator[bytes]:
    """Yield the files' contents as they were scanned, concatenated, in chunks of CHUNK_BYTES.

    Raises InvalidInput if a file has changed, unless it has only grown after a complete line, as a log of this very
    command does. One that was scanned in mid-line was probably half written.
    """
    pending = bytearray()
    for one in project.files:
        digest, size = hashlib.sha256(), 0
        has_grown = False
        for read in _chunks_of(one, folder):
            chunk = read[: one.size - size]
            has_grown = len(chunk) < len(read)
            if not chunk:
                break
            size += len(chunk)
            while len(pending) >= CHUNK_BYTES:  # lags by a chunk, so that a file is verified before its end is sent
                yield bytes(pending[:CHUNK_BYTES])
                del pending[:CHUNK_BYTES]
            digest.update(chunk)
            pending += chunk
            if has_grown:
                break
        is_half_written = has_grown and size > 0 and not pending.endswith(b"\n")
        if is_half_written or size != one.size or digest.digest() != one.digest:
            raise InvalidInput(
                f"{one.path!r} changed while being sent; add it to .meshnodeignore if it is a log, or try again"
            )
    for start in range(0, len(pending), CHUNK_BYTES):
        yield bytes(pending[start : start + CHUNK_BYTES])


def _chunks_of(file: File, folder: Path) -> Iterable[bytes]:
    if file.data is not None:
        return [file.data]
    return read_chunks(file.path, folder / file.path)
