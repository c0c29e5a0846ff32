"""Reads user-written text files.

A file is UTF-8, unless it has a byte order mark (Notepad, Excel, PowerShell). Anything else is rejected, because a
guessed encoding can silently corrupt it. Lines may end in LF, CRLF or CR.
"""

from __future__ import annotations

import codecs
import os
from pathlib import Path
from typing import cast

from meshnode.errors import ConfigError, InvalidInput, MeshError

MAX_BYTES = 16 * 2**20
#: Most files fit in this first read. Allocating MAX_BYTES up front would make malloc return less memory to the system
#: from then on.
_FIRST_READ_BYTES = 64 * 1024

_BOMS = (  # the longer ones first: UTF-32's begins with UTF-16's
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)

#: A codec error handler that leaves `_INVALID` in the text, because a decoder's own error has no line number.
MARK_INVALID = "meshnode.mark_invalid"
_INVALID = "\udfff"  # a lone surrogate, which valid input never decodes to
codecs.register_error(MARK_INVALID, lambda error: (_INVALID, cast("UnicodeDecodeError", error).end))


def marked_encoding(head: bytes) -> str | None:
    """Return the codec for the byte order mark that these bytes start with, if any. The codec skips the mark."""
    return next((encoding for mark, encoding in _BOMS if head.startswith(mark)), None)


def decoding_problem(text: str, encoding: str, *, first_line: int = 1, allows_nul: bool = False) -> str | None:
    """Describe the first sign that `text`, decoded with MARK_INVALID, has another encoding. None if there is none.

    NUL is such a sign, because ASCII text in UTF-16 is also valid UTF-8.
    """
    has_nul = not allows_nul and "\0" in text
    if not has_nul and _INVALID not in text:
        return None
    signs = (_INVALID, "\0") if has_nul else (_INVALID,)
    start = min(text.index(sign) for sign in signs if sign in text)
    line = first_line + text.count("\n", 0, start)
    name = encoding.removesuffix("-sig").upper()
    if text[start] == "\0":
        return f"line {line}: it has a NUL character, so it may not be {name} text"
    return f"line {line}: it is not {name} text"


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


def read_if_present(path: Path) -> str:
    """Read a project's optional file, such as `.env`. Empty unless it is a readable file. Raises InvalidInput."""
    return decode(_bytes_if_present(path), str(path), error=InvalidInput)


def read_leniently(path: Path, *, limit: int = -1) -> str:
    """Read a file that is only searched, and replace its invalid bytes. Empty unless it is a readable file."""
    data = _bytes_if_present(path, limit)
    return _with_line_feeds(data.decode(marked_encoding(data) or "utf-8", "replace"))


def decode(data: bytes, where: str, *, error: type[MeshError] = ConfigError) -> str:
    """Decode a file's bytes; see `read_text`."""
    encoding = marked_encoding(data) or "utf-8"
    text = _with_line_feeds(data.decode(encoding, MARK_INVALID))
    problem = decoding_problem(text, encoding)
    if problem is not None:
        raise error(f"{where}, {problem}; save it as UTF-8")
    return text


def _bytes_if_present(path: Path, limit: int = -1) -> bytes:
    try:
        if not path.is_file():  # reading a pipe would block
            return b""
        with path.open("rb") as file:
            return file.read(limit)
    except OSError:
        return b""


def _with_line_feeds(text: str) -> str:
    return text.replace("\r\n", "\n").replace("\r", "\n")


def path_of(text: str | Path) -> Path:
    """Expand `~` and `$VARIABLE` in a path that no shell has expanded, as in settings or after `--flag=`."""
    written = os.fspath(text)
    if "$" in written and not os.path.exists(written):
        written = os.path.expandvars(written)
    return Path(os.path.expanduser(written))
