"""A project: the manifest of a shipped folder, and its content as one stream of bytes."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from pathlib import Path

import msgspec

from meshnode.core.config.secrets import ConfiguredSecrets
from meshnode.errors import InvalidInput
from meshnode.shipping.bundle import File, check, digest_of
from meshnode.shipping.collect_files import CHUNK_BYTES, collect, read_chunks

MAX_PROJECT_FILES = 20_000
MAX_PROJECT_BYTES = 2**30


class Project(msgspec.Struct, frozen=True):
    """The files of a folder, without their content."""

    files: list[File]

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
        check(self.files, MAX_PROJECT_FILES, MAX_PROJECT_BYTES)
        if any(one.size < 0 for one in self.files):
            raise InvalidInput("a file of the project has a negative size")


def scan_project(
    folder: Path, secrets: ConfiguredSecrets | None = None, *, may_be_empty: bool = False
) -> tuple[Project, list[str]]:
    """Return a folder's manifest, and the paths left out: first those that hold secrets, then the ignored ones.

    Raises InvalidInput, or TooLarge before reading any content.
    """
    files, excluded = collect(
        folder, secrets, MAX_PROJECT_FILES, MAX_PROJECT_BYTES, with_data=False, may_be_empty=may_be_empty
    )
    return Project(files), excluded


def project_chunks(folder: Path, project: Project) -> Iterator[bytes]:
    """Yield the files' contents, concatenated, in chunks of CHUNK_BYTES. Raises InvalidInput if a file has changed."""
    pending = bytearray()
    for one in project.files:
        digest, size = hashlib.sha256(), 0
        for chunk in read_chunks(one.path, folder / one.path):
            size += len(chunk)
            if size > one.size:
                break
            while len(pending) >= CHUNK_BYTES:  # lags by a chunk, so that a file is verified before its end is sent
                yield bytes(pending[:CHUNK_BYTES])
                del pending[:CHUNK_BYTES]
            digest.update(chunk)
            pending += chunk
        if size != one.size or digest.digest() != one.digest:
            raise InvalidInput(f"{one.path!r} changed while being sent; try again, or add it to .meshnodeignore")
    for start in range(0, len(pending), CHUNK_BYTES):
        yield bytes(pending[start : start + CHUNK_BYTES])
