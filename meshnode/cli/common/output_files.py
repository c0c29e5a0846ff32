"""Output files of commands: validated before the work starts, and replaced only after it has succeeded."""

from __future__ import annotations

import contextlib
import errno
import os
import re
import shutil
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import IO

from meshnode.cli.common.output import print_text, result_stream
from meshnode.core.host.atomic_files import AtomicFile, descriptor_of, is_stream
from meshnode.core.host.node_registry import running
from meshnode.errors import ConfigError, MeshError

_KEY_HEADER = re.compile(rb"^(?:meshnode-[a-z-]+ 1|-----BEGIN [A-Z ]+-----|sk-mesh-[\w-]+)\r?$", re.MULTILINE)


def check_outputs(outputs: Mapping[str, Path | None], inputs: Iterable[str | Path | None] = ()) -> None:
    """Validate output paths, given by flag, and create their directories. An input of "-" is standard input.

    Raises ConfigError for a path that is not writable, or that is an input or another output under any name.
    """
    if not any(outputs.values()):
        return
    configured = [value for name, value in os.environ.items() if re.fullmatch(r"MESHNODE_\w+_FILE", name)]
    taken = {_identity(path): f"the input {path}" for path in (*inputs, *configured) if path}
    for flag, path in outputs.items():
        if path is None:
            continue
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            if is_stream(path) and not path.is_file():
                continue
            if conflict := taken.get(_identity(path)) or _protected_kind(path):
                raise ConfigError(f"{flag} {path} would overwrite {conflict}; choose another file")
            if path.is_dir() or not os.access(path if path.exists() else path.resolve().parent, os.W_OK):
                raise ConfigError(f"{flag} {path}: can't be written; choose a file in a writable folder")
            if not is_stream(path):
                taken[_identity(path)] = f"the output of {flag}"
        except OSError as error:
            raise ConfigError(f"{flag} {path}: {error.strerror}; choose a writable file") from None


class OutputFile:
    """Collects a command's output for `publish`; a stream receives it immediately. Raises MeshError.

    The content waits in an unnamed file, so a command that is killed leaves nothing behind.
    """

    def __init__(self, flag: str, path: Path) -> None:
        self._flag, self._path = flag, path
        self._pending: AtomicFile | None = None
        self._file: IO[bytes]
        with self.reporting_errors():
            self.is_stream = is_stream(path)
            if self.is_stream:
                stream = Path(f"/dev/fd/{result_stream().fileno()}") if descriptor_of(path) == 1 else path
                self._pending = AtomicFile(stream)
                self._file = self._pending.file
            else:
                folder = path.resolve().parent
                self._file = tempfile.TemporaryFile(dir=folder if os.access(folder, os.W_OK) else None)  # noqa: SIM115

    @property
    def replaces_content(self) -> bool:
        """Whether publishing would replace an earlier result."""
        return not self.is_stream and self._path.exists() and self._path.stat().st_size > 0

    @property
    def binary(self) -> IO[bytes]:
        """The underlying file, for writers of binary formats."""
        return self._file

    def write(self, text: str) -> None:
        """Append text."""
        with self.reporting_errors():
            self._file.write(text.encode(errors="backslashreplace"))

    def prepare(self) -> None:
        """Write the content to a temporary file beside the target."""
        with self.reporting_errors():
            self._file.flush()
            if self.is_stream:
                return
            if kind := _protected_kind(self._path):  # the command itself may have created it
                raise MeshError(f"{self._flag} {self._path} would overwrite {kind}")
            if os.access(self._path.resolve().parent, os.W_OK):
                self._pending = AtomicFile(self._path, mode=None)
                self._copy_to(self._pending.file)
                self._pending.flush()

    def commit(self) -> None:
        """Replace the target by renaming, or write it in place if that fails (a bind mount, a read-only directory)."""
        with self.reporting_errors():
            try:
                if self._pending is not None:
                    self._pending.commit()
                    return
            except OSError as error:
                if self.is_stream or error.errno not in (errno.EBUSY, errno.EPERM):
                    raise
            with self._path.open("wb") as target:
                self._copy_to(target)

    def close(self) -> None:
        """Discard unpublished content."""
        with contextlib.suppress(OSError):
            self._file.close()
        if self._pending is not None:
            self._pending.close()

    def _copy_to(self, target: IO[bytes]) -> None:
        self._file.seek(0)
        shutil.copyfileobj(self._file, target)

    @contextlib.contextmanager
    def reporting_errors(self) -> Iterator[None]:
        """Convert an OSError to a MeshError that names this output."""
        try:
            yield
        except OSError as error:
            raise MeshError(f"{self._flag} {self._path}: {error.strerror}") from None


def publish(*files: OutputFile) -> None:
    """Replace the targets, once the content of all of them is on disk. Raises MeshError."""
    for file in files:
        file.prepare()
    for file in files:
        file.commit()


def write_result(path: Path, text: str) -> None:
    """Write a result to `--out`. If that fails, print the result so that it is not lost, and raise MeshError."""
    try:
        with contextlib.closing(OutputFile("--out", path)) as file:
            file.write(text)
            publish(file)
    except MeshError as error:
        print_text(text.rstrip())
        raise MeshError(f"{error}; the result was printed instead") from None


def _identity(path: str | Path) -> tuple[int, int] | str:
    """Return a key that is the same for all paths of one file, including links."""
    try:
        found = os.stat(0 if path == "-" else path)
    except OSError:
        return os.path.realpath(path)
    return found.st_dev, found.st_ino


def _protected_kind(path: Path) -> str | None:
    """Describe the file if outputs must never replace it, because commands read it implicitly."""
    if is_stream(path) or not path.is_file() or not os.access(path, os.R_OK):
        return None
    real = path.resolve()
    if real.suffix == ".py":
        return "Python source code"
    with path.open("rb") as file:
        head = file.read(4096)
    if real.name in ("identity.key", "model.key") or _KEY_HEADER.search(head) or _is_node_token(head):
        return "a key file"
    return "a database" if head.startswith(b"SQLite format 3\0") else None


def _is_node_token(content: bytes) -> bool:
    """Whether the content is the token or shared API key of a node on this machine."""
    text = content.decode(errors="replace").strip()
    return bool(text) and "\n" not in text and any(text in (node.token, node.model_key) for node in running())
