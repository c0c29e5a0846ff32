"""Reads user-written text files.

Handles byte order marks (Notepad, Excel), UTF-16 (PowerShell), and CRLF or CR line endings. A non-Unicode file is
rejected with a conversion command, because guessing its code page could silently corrupt it.
"""

from __future__ import annotations

import codecs
import os
from pathlib import Path

from meshnode.core.text.code_pages import likely_pages
from meshnode.errors import ConfigError, MeshError

MAX_BYTES = 16 * 2**20
#: Most files fit in this first read. Allocating MAX_BYTES up front would make malloc return less memory to the system
#: from then on.
_FIRST_READ_BYTES = 64 * 1024

_BOMS = (  # the longer ones first: UTF-32's begins with UTF-16's
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)


def encoding_of(head: bytes) -> tuple[str, int]:
    """Return the encoding and BOM length indicated by the first bytes. Defaults to UTF-8."""
    for mark, encoding in _BOMS:
        if head.startswith(mark):
            return encoding, len(mark)
    # Detect UTF-16 without a BOM by two leading ASCII characters.
    match [byte == 0 for byte in head[:4]]:
        case [False, True, False, True]:
            return "utf-16-le", 0
        case [True, False, True, False]:
            return "utf-16-be", 0
    return "utf-8", 0


def read_text(path: Path, *, called: str = "", error: type[MeshError] = ConfigError) -> str:
    """Read a file and normalize its line endings. `called` labels it in messages, such as "--state".

    Raises `error` without quoting the content, which may be a secret.
    """
    where = f"{called} {path}".lstrip()
    try:
        with path.open("rb") as file:
            data = file.read(_FIRST_READ_BYTES)
            if len(data) == _FIRST_READ_BYTES:
                data += file.read(MAX_BYTES + 1 - _FIRST_READ_BYTES)
    except OSError as failure:
        raise error(f"{where}: {failure.strerror or failure}") from None
    if len(data) > MAX_BYTES:
        raise error(f"{where}: more than {MAX_BYTES // 2**20} MiB; is it the right file?")
    return decode(data, where, error=error)


def read_leniently(path: Path, *, errors: str = "replace", limit: int = -1) -> str:
    """Read a file of another tool like `read_text`, but tolerate invalid bytes. Empty unless it is a readable file."""
    try:
        if not path.is_file():  # reading a pipe would block
            return ""
        with path.open("rb") as file:
            data = file.read(limit)
    except OSError:
        return ""
    encoding, mark = encoding_of(data)
    text = data[mark:].decode(encoding, errors if encoding == "utf-8" else "replace")
    # PowerShell's >> appends UTF-16 to a file of any encoding.
    return text.replace("\0", "").replace("\r\n", "\n").replace("\r", "\n")


def decode(data: bytes, where: str, *, error: type[MeshError] = ConfigError) -> str:
    """Decode a file's bytes; see `read_text`."""
    encoding, mark = encoding_of(data)
    try:
        text = data[mark:].decode(encoding)
    except UnicodeDecodeError as failure:
        line = data.count(b"\n", 0, mark + failure.start) + 1
        raise error(f"{where}, line {line}: {not_unicode(where.rpartition(' ')[2], data)}") from None
    if "\0" in text:
        raise error(f"{where}: is not text; choose a text file")
    return text.replace("\r\n", "\n").replace("\r", "\n")


def not_unicode(file: str, data: bytes) -> str:
    """Return the error message for a non-Unicode file, with an iconv command for its likely code page."""
    pages = likely_pages(data)
    alternative = f" (or is it {pages[1]}?)" if len(pages) > 1 else ""
    line = f"iconv -f {pages[0].upper() if pages else 'CODEPAGE'} -t UTF-8 {file} > utf8-{Path(file).name}"
    return f"it is not UTF-8; save it as UTF-8, or: {line}{alternative}"


def path_of(text: str | Path) -> Path:
    """Expand `~` and `$VARIABLE` in a path that no shell has expanded, as in settings or after `--flag=`."""
    written = os.fspath(text)
    if "$" in written and not os.path.exists(written):
        written = os.path.expandvars(written)
    return Path(os.path.expanduser(written))
