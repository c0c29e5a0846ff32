"""The files of a pushed app, with the path rules and size limits that both ends enforce."""

from __future__ import annotations

import hashlib
import re
import unicodedata
from collections.abc import Iterable, Sequence

import msgspec

from meshnode.errors import InvalidInput, TooLarge

MAX_FILES = 5_000
MAX_BYTES = 32 * 2**20
MAX_PATH_BYTES = 1_000
MAX_NAME_BYTES = 255

#: Reserved device names on Windows, with any extension.
_DEVICE = re.compile(r"(con|prn|aux|nul|conin\$|conout\$|com[\d¹²³]|lpt[\d¹²³])(\..*)?", re.IGNORECASE)


class File(msgspec.Struct, array_like=True, frozen=True):
    """One file of a pushed app.

    path: relative to the folder, with "/" separators. digest: SHA-256. data: None if the host already has the file.
    """

    path: str
    size: int
    digest: bytes
    executable: bool = False
    data: bytes | None = None


def file_of(path: str, data: bytes, *, executable: bool = False) -> File:
    """Build a file entry from its content."""
    return File(path, len(data), hashlib.sha256(data).digest(), executable, data)


def check(files: Sequence[File], max_files: int = MAX_FILES, max_bytes: int = MAX_BYTES) -> None:
    """Raise TooLarge if the files exceed the limits, or InvalidInput for an unsafe or conflicting path."""
    if not files:
        raise InvalidInput("there are no files to send")
    if len(files) > max_files:
        raise TooLarge(f"an app may have at most {max_files:,} files; exclude some in .meshnodeignore")
    if sum(max(0, one.size) for one in files) > max_bytes:
        raise TooLarge(f"an app may have at most {max_bytes >> 20:,} MiB; exclude files in .meshnodeignore")
    spellings: dict[str, str] = {}
    taken = set()
    for one in files:
        check_path(one.path)
        if one.path in taken:
            raise InvalidInput(f"{one.path!r} is listed twice")
        taken.add(one.path)
        for part in _prefixes(one.path):
            known = spellings.setdefault(unicodedata.normalize("NFC", part).casefold(), part)
            if known != part:
                raise InvalidInput(f"{known!r} and {part!r} collide on some file systems; rename one")
    for one in files:
        if folder := next((part for part in _prefixes(one.path) if part != one.path and part in taken), None):
            raise InvalidInput(f"{folder!r} can't be a file and hold {one.path!r}")


def check_path(path: str) -> None:
    """Raise InvalidInput unless the path stays in its folder, on any system."""
    why = path_error(path)
    if why:
        raise InvalidInput(f"cannot send the path {path[:200]!r}: {why}; rename it, or add it to .meshnodeignore")


def digest_of(files: Iterable[File], digits: int = 12) -> str:
    """Return a digest of a set of files, in hex."""
    entries = sorted((one.path, one.digest.hex(), one.executable) for one in files)
    return hashlib.sha256(msgspec.json.encode(entries)).hexdigest()[:digits]


def _prefixes(path: str) -> list[str]:
    """Return a path's ancestors, outermost first, followed by the path itself."""
    parts = path.split("/")
    return ["/".join(parts[:count]) for count in range(1, len(parts) + 1)]


def path_error(path: str) -> str:
    """Return why a path cannot be sent, or an empty string."""
    try:
        length = len(path.encode())
    except UnicodeEncodeError:
        return "it is not UTF-8"
    if not 0 < length <= MAX_PATH_BYTES:
        return f"it must be 1 to {MAX_PATH_BYTES:,} bytes long"
    if path.startswith("/"):
        return "it is absolute"
    if any(unicodedata.category(letter) == "Cc" for letter in path):
        return "it has a control character"
    if "\\" in path or ":" in path:
        return "'\\' and ':' are reserved on some platforms"
    for part in path.split("/"):
        if part in ("", ".", ".."):
            return f"{part!r} is not a valid name"
        if len(part.encode()) > MAX_NAME_BYTES:
            return f"a name may have at most {MAX_NAME_BYTES} bytes"
        if part[-1] in ". ":
            return "some hosts strip a trailing dot or space"
        if _DEVICE.fullmatch(part):
            return f"{part!r} is a device name on some platforms"
    return ""
