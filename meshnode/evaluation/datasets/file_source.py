"""Opens a data file, detects its format from its first bytes, and decodes it with line tracking."""

from __future__ import annotations

import bz2
import codecs
import contextlib
import gzip
import io
import lzma
import os
import re
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from meshnode.core.text.text_files import MARK_INVALID, decoding_problem, marked_encoding
from meshnode.errors import InvalidInput

HEAD_BYTES = 256 * 1024  # sampled to detect the format
MAX_LINE_BYTES = 16 * 2**20  # per line or multi-line value

STANDARD_INPUT = "-"
_PACKED: tuple[tuple[bytes, Any], ...] = (
    (b"\x1f\x8b", gzip.open),
    (b"BZh[1-9](1AY&SY|\x17rE8P)", bz2.open),  # with the start of a block or the end, since text may begin with BZh
    (b"\xfd7zXZ\0", lzma.open),
)
_DAMAGED = (EOFError, zlib.error, lzma.LZMAError, gzip.BadGzipFile)

_SAVE_AS_UTF8 = 'save it as UTF-8 (in Excel, "CSV UTF-8")'
_GIVE_ENCODING = "or, if all data files have the same encoding, give it (such as {}) with --encoding or encoding="

_BY_PANDAS = "python -c \"import pandas; pandas.read_{0}('{{file}}').to_csv('{{stem}}.csv', index=False)\""
_SAVE_AS_XLSX = "save it as {stem}.xlsx in a spreadsheet program"
#: Unsupported binary formats: (magic bytes, description, conversion command).
_OTHERS = (
    (b"PK\x03\x04", "a zip archive", "unzip -p {file} > {stem}"),
    (b"(\xb5/\xfd", "compressed with zstd", "zstd -d {file}"),
    (b"\xd0\xcf\x11\xe0", "an old Excel workbook, or one with a password", _SAVE_AS_XLSX),
    (b"SQLite format 3\0", "an SQLite database", "sqlite3 -csv -header {file} 'select * from NAME' > {stem}.csv"),
    (b"ORC", "an ORC file", _BY_PANDAS.format("orc")),
    (b"FEA1", "a Feather file", _BY_PANDAS.format("feather")),
)
_WITHIN_ZIP = (
    (b"xl/workbook.bin", "a binary Excel workbook", _SAVE_AS_XLSX),
    (b"opendocument.spreadsheet", "an OpenDocument spreadsheet", _SAVE_AS_XLSX),
)


@dataclass(frozen=True)
class Source:
    """An open file. `name` is used in messages; `head` holds its first bytes, not yet consumed."""

    path: Path
    name: str
    stream: io.BufferedReader[Any]
    head: bytes
    packed: bool

    def has_signature(self, signature: bytes) -> bool:
        """Whether the file starts with a binary format's signature.

        A table may start with the same word, as in ORCID, but it has no NUL byte.
        """
        return self.head.startswith(signature) and (b"\0" in self.head or not signature.isalnum())

    @property
    def is_parquet(self) -> bool:
        """Whether the file is in Parquet format."""
        return self.has_signature(b"PAR1")

    @property
    def is_arrow(self) -> bool:
        """Whether it is Arrow's file or stream format; Hugging Face keeps data sets in the latter."""
        return self.has_signature(b"ARROW1") or self.has_signature(b"\xff\xff\xff\xff")

    @property
    def is_workbook(self) -> bool:
        """Whether it is an Excel workbook in the XML format."""
        is_named = self.path.suffix.lower() in (".xlsx", ".xlsm") or b"xl/" in self.head
        return self.head.startswith(b"PK\x03\x04") and is_named and not any(one[0] in self.head for one in _WITHIN_ZIP)

    def refuse_other_kinds(self) -> None:
        """Raise InvalidInput, with a conversion command, for an unsupported binary format."""
        found = next((other for other in _OTHERS if self.has_signature(other[0])), None)
        if found is not None and found[0] == b"PK\x03\x04":
            found = next((other for other in _WITHIN_ZIP if other[0] in self.head), found)
        if found is not None:
            _, what, fix = found
            raise InvalidInput(f"{self.name}: {what}; convert it: {fix.format(file=self.path, stem=self.path.stem)}")

    def encoding(self, given: str | None) -> str:
        """Return the encoding of the byte order mark, or else the given one, or else UTF-8. Raises InvalidInput."""
        marked = marked_encoding(self.head)
        if marked is not None or given is None:
            return marked or "utf-8"
        codec = codecs.lookup(given).name
        if codec in ("utf-16", "utf-32"):
            raise InvalidInput(f"{self.name}: it has no byte order mark; give the encoding {codec}-le or {codec}-be")
        return given


def check_encoding(encoding: str | None) -> None:
    """Raise InvalidInput unless this is None or the name of a text encoding."""
    if encoding is None:
        return
    try:
        b"a".decode(encoding, MARK_INVALID)
    except LookupError, TypeError, ValueError:
        advice = "give one of Python's, such as cp1252, cp932, gbk or utf-16-le"
        raise InvalidInput(f"there is no text encoding {encoding!r}; {advice}") from None


class Text:
    """Reads a file's text in chunks. `line` is the 1-based line on which the next chunk starts.

    encoding: the user's, if any. newline: as for `open`. Raises InvalidInput, with the line number, for invalid bytes.
    """

    def __init__(self, source: Source, encoding: str | None, *, newline: str | None = None) -> None:
        self.name = source.name
        self.line = 1
        self._encoding = source.encoding(encoding)
        self._is_marked = marked_encoding(source.head) is not None
        # Database exports may pad cells with NUL. Only the user can tell such a file from UTF-16.
        self._allows_nul = encoding is not None and codecs.lookup(encoding).name == "utf-8"
        self._file = io.TextIOWrapper(source.stream, self._encoding, errors=MARK_INVALID, newline=newline)

    def __enter__(self) -> Text:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()

    def read(self) -> str:
        """Return the next chunk, or "" at the end."""
        return self._checked(self._file.read(64 * 1024))

    def read_line(self, limit: int = MAX_LINE_BYTES + 1) -> str:
        """Read the next line with its terminator, up to `limit` characters. Returns an empty string at EOF."""
        return self._checked(self._file.readline(limit))

    def lines(self) -> Iterator[str]:
        """All further lines. Raises InvalidInput for one that is too long."""
        while line := self.read_line():
            if len(line) > MAX_LINE_BYTES:
                raise too_long(self.name, self.line)
            if line[-1] == "\r":  # `_checked` counts only line feeds
                self.line += 1
            yield line

    def _checked(self, piece: str) -> str:
        problem = decoding_problem(piece, self._encoding, first_line=self.line, allows_nul=self._allows_nul)
        if problem is not None:
            raise InvalidInput(f"{self.name}, {problem}; {self._remedies(piece)}")
        self.line += piece.count("\n")
        return piece

    def _remedies(self, piece: str) -> str:
        if self._is_marked and "\0" not in piece:  # the mark overrides the option
            return _SAVE_AS_UTF8
        examples = "utf-16-le, or utf-8 to keep NUL" if "\0" in piece else "cp1252 or cp932"
        return f"{_SAVE_AS_UTF8}, {_GIVE_ENCODING.format(examples)}"


@contextlib.contextmanager
def opened(path: str | Path) -> Iterator[Source]:
    """Open and decompress a file. `-` is standard input, which can be read only once.

    Read errors become InvalidInput with the file's name.
    """
    is_input = str(path) == STANDARD_INPUT
    name = "standard input" if is_input else str(path)
    with contextlib.ExitStack() as stack:
        try:
            # Duplicate the descriptor, so that closing it leaves standard input open.
            raw = io.FileIO(os.dup(0) if is_input else os.fspath(path))
            file = stack.enter_context(io.BufferedReader(raw, HEAD_BYTES))
            opener = next((opener for magic, opener in _PACKED if re.match(magic, file.peek())), None)
            stream = file
            if opener is not None:
                stream = stack.enter_context(io.BufferedReader(opener(file), HEAD_BYTES))
            yield Source(Path(path), name, stream, stream.peek(HEAD_BYTES), opener is not None)
        except _DAMAGED as error:
            raise InvalidInput(
                f"{name}: damaged or truncated ({error or type(error).__name__}); copy it again"
            ) from None
        except OSError as error:
            pattern = f"; for the files in it, write '{path}/*'" if isinstance(error, IsADirectoryError) else ""
            looked = f" in {os.getcwd()}" if isinstance(error, FileNotFoundError) and not os.path.isabs(path) else ""
            raise InvalidInput(f"{name}: {error.strerror or error}{looked}{pattern}") from None


def too_long(name: str, line: int) -> InvalidInput:
    """Build the error for an oversized line or value."""
    return InvalidInput(f"{name}, line {line}: longer than {MAX_LINE_BYTES} bytes; split the example")
