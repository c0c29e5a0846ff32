"""Stores the files of each release as one archive, named by their digest, and passes it between nodes.

Servers keep those of all retained releases, even if they run no app, so a release outlives the hosts that run it.
"""

from __future__ import annotations

import asyncio
import io
from collections.abc import AsyncGenerator, AsyncIterator, Collection, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, ClassVar

import msgspec

from channels.rng import chance
from meshnode.cluster.security.keyring import KeyRing
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.host.atomic_files import write_atomic
from meshnode.core.text.redaction import url_secrets
from meshnode.errors import InvalidInput, MeshError, StorageError, Unreachable
from meshnode.mesh import Caller, Mesh, Request
from meshnode.shipping.bundle import File, check, file_of
from meshnode.shipping.collect_files import CHUNK_BYTES
from meshnode.shipping.sealing import decrypt, encrypt

FOLDER = "app-archives"
READ_S = 300.0
_PLAIN = b"p"
_SEALED = b"s"
_PACKAGE_LISTS = (".txt", ".in", ".toml", ".lock", ".cfg", ".yml", ".yaml", ".py", "Pipfile")


class ReadArchive(Request[bytes], array_like=True, frozen=True):
    """Request for an archive, as a stream. is_for_backup: encrypt it if a package's URL may have a credential."""

    command: ClassVar[str] = "mesh.app.archive"
    reply: ClassVar[Any] = bytes

    digest: str
    is_for_backup: bool = False


def pack_archive(files: Sequence[File]) -> bytes:
    """Return the archive of files that have their data."""
    return _PLAIN + msgspec.msgpack.encode(files)


def write_archive(root: Path, digest: str, archive: bytes) -> None:
    """Store an archive durably in a data directory or an apps directory. Raises InvalidInput or OSError."""
    path = _path(root, digest)
    path.parent.mkdir(mode=0o700, exist_ok=True)
    write_atomic(path, archive)


async def read_archive(mesh: Mesh, message: ReadArchive, first: str = "") -> AsyncGenerator[bytes]:
    """Yield the archive of each node that has it, in random order after the node `first`."""
    nodes = [one.node_id for one in mesh.members() if one.role == "node" and one.state in ("alive", "suspect")]
    for node in sorted(chance.sample(nodes, len(nodes)), key=lambda one: one != first):
        try:
            archive = b"".join([chunk async for chunk in mesh.stream(node, message, timeout_s=READ_S)])
        except MeshError:
            continue
        yield archive


class Archives:
    """A node's archives. roots: its directories, of which the first gets new ones. keys: the mesh's, once known."""

    def __init__(self, mesh: Mesh, roots: Iterable[Path | None]) -> None:
        self.keys: KeyRing | None = None
        self._mesh = mesh
        self._roots = [root.absolute() for root in roots if root is not None]
        mesh.serve(ReadArchive, self._serve)

    def has(self, digest: str) -> bool:
        """Return whether this node has stored an archive."""
        return self._find(digest) is not None

    async def store(self, digest: str, archive: bytes) -> list[File]:
        """Verify and store an archive, and return its files. Raises InvalidInput, TooLarge or StorageError."""
        files = await asyncio.to_thread(self._unpack, digest, archive)
        try:
            await asyncio.to_thread(write_archive, self._roots[0], digest, pack_archive(files))
        except OSError as error:
            raise StorageError(f"cannot store the app in {self._roots[0]}: {error.strerror}; make room") from None
        return files

    async def files(self, digest: str, source: str = "") -> list[File]:
        """Return a release's files, from a peer unless this node has them intact. Raises MeshError.

        Its own archive is stored again too, so that one from a backup no longer depends on that backup's key.
        """
        problem = "no node that is up has its files; start one that has, or push it again"
        first = self._mesh.me.node_id if self.has(digest) else source
        async for archive in read_archive(self._mesh, ReadArchive(digest), first):
            try:
                return await self.store(digest, archive)
            except InvalidInput as error:
                problem = str(error)
        raise Unreachable(problem)

    def delete_except(self, digests: Collection[str]) -> None:
        """Delete all other archives. Raises OSError."""
        for root in self._roots:
            for path in (root / FOLDER).glob("*.archive"):
                if path.stem not in digests:
                    path.unlink()

    async def fetch_missing(self, digests: Collection[str]) -> bool:
        """Get those archives that this node lacks, and return whether it now has all."""
        for digest in digests:
            if not self.has(digest):
                with suppress(MeshError):
                    await self.files(digest)
        return all(map(self.has, digests))

    def _find(self, digest: str) -> Path | None:
        return next((path for root in self._roots if (path := _path(root, digest)).exists()), None)

    async def _serve(self, message: ReadArchive, _: Caller) -> AsyncIterator[bytes]:
        path = self._find(message.digest)
        if path is None:
            raise InvalidInput("this node does not have the files of that release")
        try:
            with await asyncio.to_thread(self._open, path, message) as file:
                while chunk := await asyncio.to_thread(file.read, CHUNK_BYTES):
                    yield chunk
        except OSError as error:
            raise StorageError(f"cannot read {path}: {error.strerror}") from None

    def _open(self, path: Path, message: ReadArchive) -> io.BufferedIOBase:
        if not message.is_for_backup:
            return path.open("rb")
        files = self._unpack(message.digest, path.read_bytes())
        archive = pack_archive(files)
        lists = (one.data or b"" for one in files if one.path.endswith(_PACKAGE_LISTS))
        if self.keys is not None and any(url_secrets(data.decode(errors="replace")) for data in lists):
            archive = _SEALED + encrypt(self.keys, message.digest, archive)
        return io.BytesIO(archive)

    def _unpack(self, digest: str, archive: bytes) -> list[File]:
        if archive.startswith(_SEALED):
            archive = decrypt(self.keys, digest, archive[1:], "the release's files", "push the app again")
        try:
            files = msgspec.msgpack.decode(memoryview(archive)[1:], type=list[File])
        except UNDECODABLE:
            files = []
        if not files or any(one != file_of(one.path, one.data or b"", executable=one.executable) for one in files):
            raise InvalidInput("the release's files are damaged; push the app again")
        check(files)
        return files


def _path(root: Path, digest: str) -> Path:
    if not (digest.isascii() and digest.isalnum()):
        raise InvalidInput(f"{digest[:40]!r} is not the digest of a release's files")
    return root / FOLDER / f"{digest}.archive"
