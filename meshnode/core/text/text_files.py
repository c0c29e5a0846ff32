"""Text as people save it: the one way in which files of text are read.

Notepad, Excel and PowerShell put a byte order mark before their text, and the last writes UTF-16; Windows ends lines
with two characters, old Macs with another. All that says nothing, so it is taken away here. What is no Unicode at all
is refused with the line that converts it: to guess a code page would change letters without a word.
"""

from __future__ import annotations

import codecs
import os
from pathlib import Path

from meshnode.core.text.code_pages import likely_pages
from meshnode.errors import ConfigError, MeshError

MAX_BYTES = 16 * 2**20
#: Most files are shorter. To ask for MAX_BYTES at once makes room for so much, by which the C library sees that much is
#: needed here: from then on it gives less back to the system.
_MOSTLY = 64 * 1024

_MARKS = (  # the longer ones first: UTF-32's begins with UTF-16's
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)


def encoding_of(head: bytes) -> tuple[str, int]:
    """Which Unicode the first bytes of a text tell, and the length of its mark; without one it is UTF-8."""
    for mark, encoding in _MARKS:
        if head.startswith(mark):
            return encoding, len(mark)
    # Two plain letters in UTF-16 that lost its mark: in UTF-8 no text begins so.
    match [byte == 0 for byte in head[:4]]:
        case [False, True, False, True]:
            return "utf-16-le", 0
        case [True, False, True, False]:
            return "utf-16-be", 0
    return "utf-8", 0


def read_text(path: Path, *, called: str = "", error: type[MeshError] = ConfigError) -> str:
    """A whole file, its lines ended by "\\n". `called` says what it is for, "--state" or "token file".

    Raises `error` on one line, which quotes nothing of the content: it may be a secret.
    """
    where = f"{called} {path}".lstrip()
    try:
        with path.open("rb") as file:
            data = file.read(_MOSTLY)
            if len(data) == _MOSTLY:
                data += file.read(MAX_BYTES + 1 - _MOSTLY)
    except OSError as failure:
        raise error(f"{where}: {failure.strerror or failure}") from None
    if len(data) > MAX_BYTES:
        raise error(f"{where}: more than {MAX_BYTES // 2**20} MiB; is it the right file?")
    return decode(data, where, error=error)


def decode(data: bytes, where: str, *, error: type[MeshError] = ConfigError) -> str:
    """The text of a file's bytes; see `read_text`."""
    encoding, mark = encoding_of(data)
    try:
        text = data[mark:].decode(encoding)
    except UnicodeDecodeError as failure:
        line = data.count(b"\n", 0, mark + failure.start) + 1
        raise error(f"{where}, line {line}: {not_unicode(where.rpartition(' ')[2], data)}") from None
    if "\0" in text:
        raise error(f"{where}: is not text")
    return text.replace("\r\n", "\n").replace("\r", "\n")


def not_unicode(file: str, data: bytes) -> str:
    """What to say of text in a code page, and the line that converts it; from which page is told by its letters."""
    pages = likely_pages(data)
    doubt = f" (or is it {pages[1]}?)" if len(pages) > 1 else ""
    line = f"iconv -f {pages[0].upper() if pages else 'CODEPAGE'} -t UTF-8 {file} > utf8-{Path(file).name}"
    return f"it is not UTF-8; save it as UTF-8, or: {line}{doubt}"


def path_of(text: str | Path) -> Path:
    """A path as people write it in settings and after `--flag=`, where no shell looks: `~` and `$HOME` are replaced."""
    written = os.fspath(text)
    if "$" in written and not os.path.exists(written):
        written = os.path.expandvars(written)
    return Path(os.path.expanduser(written))
