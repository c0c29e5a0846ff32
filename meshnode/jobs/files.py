"""Saves a job's result files for the user. All functions block."""

from __future__ import annotations

import hashlib
import itertools
import os
import tempfile
from collections.abc import Collection, Iterable, Iterator, Sequence
from pathlib import Path, PurePosixPath

from meshnode.errors import InvalidInput, StorageError
from meshnode.jobs.reader import ResultFile
from meshnode.jobs.result_list import JOURNALS
from meshnode.shipping.bundle import File
from meshnode.shipping.saved_results import remember_results, saved_from
from meshnode.shipping.verified_files import reader_of, set_modified, write_verified


def save_files(files: Sequence[ResultFile], content: Iterable[bytes], folder: Path, run_id: str) -> dict[str, Path]:
    """Write result files into a folder, and return where each one is. Raises InvalidInput or StorageError.

    content: their contents, concatenated. Nothing is lost: a different file of the same name is renamed first; see
    `backups_of`. So is a file that was saved from this job before, and is no longer among its results.
    """
    read, saved = reader_of(iter(content)), {}
    targets = {folder / _relative_path(file.path): file for file in files}
    for target, file in targets.items():
        try:
            target.parent.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryDirectory(dir=target.parent, prefix=".meshnode-") as temporary:
                written = Path(temporary, "file")
                entry = File(file.path, file.size, bytes.fromhex(file.sha256), file.executable)
                if not write_verified(written, entry, read, mode=0o666):
                    raise StorageError(f"{file.path} arrived incomplete or has changed meanwhile; try again")
                _place(written, target, run_id, entry.digest, targets)
                set_modified(target, file.modified_ns)
                saved[file.path] = target
        except OSError as error:
            raise StorageError(f"cannot write {target}: {error.strerror}; choose another folder") from None
    for path in saved_from(run_id, folder) - saved.keys():
        try:
            _set_aside(folder / path, run_id)
        except OSError as error:
            raise StorageError(f"cannot rename {folder / path}: {error.strerror}; choose another folder") from None
    remember_results(saved.values(), run_id, folder)
    return saved


def backups_of(target: Path, run_id: str) -> list[Path]:
    """Return the files that were renamed to make way for this result of a job, oldest first."""
    return list(itertools.takewhile(os.path.lexists, _backup_names(target, run_id)))


def _backup_names(target: Path, run_id: str) -> Iterator[Path]:
    for attempt in itertools.count(1):
        yield target.with_stem(f"{target.stem}.before-{run_id}" + (f"-{attempt}" if attempt > 1 else ""))


def _place(written: Path, target: Path, run_id: str, digest: bytes, results: Collection[Path]) -> None:
    is_alone = all(one in results or not os.path.isfile(one) for one in (Path(f"{target}{end}") for end in JOURNALS))
    if not (is_alone and target.is_file() and _digest(target) == digest):
        _set_aside(target, run_id)
        written.replace(target)


def _set_aside(target: Path, run_id: str) -> None:
    """Rename a file together with its journals, as far as they exist."""
    ends = [""] if os.path.lexists(target) else []
    ends += [end for end in JOURNALS if os.path.isfile(f"{target}{end}")]
    if not ends:
        return
    names = _backup_names(target, run_id)
    backup = next(one for one in names if not any(os.path.lexists(f"{one}{end}") for end in ("", *JOURNALS)))
    for end in ends:
        os.rename(f"{target}{end}", f"{backup}{end}")


def _relative_path(path: str) -> PurePosixPath:
    relative = PurePosixPath(path)
    if relative.is_absolute() or not relative.parts or ".." in relative.parts or "\0" in path:
        raise InvalidInput(f"the job lists the file {path!r}, which is outside its folder; it was not written")
    return relative


def _digest(path: Path) -> bytes | None:
    try:
        with path.open("rb") as file:
            return hashlib.file_digest(file, "sha256").digest()
    except OSError:
        return None
