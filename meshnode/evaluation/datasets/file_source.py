"""One file as a stream of bytes, what its first ones say it is, and its text with the place one is at."""

from __future__ import annotations

import bz2
import contextlib
import gzip
import io
import lzma
import os
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from meshnode.core.text.text_files import encoding_of, not_unicode
from meshnode.errors import InvalidInput

HEAD_BYTES = 256 * 1024  # what is looked at to tell a file's kind, code page and delimiter
MAX_LINE_BYTES = 16 * 2**20  # of one line, and of one value that goes over several

STANDARD_INPUT = "-"
_PACKED: tuple[tuple[bytes, Any], ...] = ((b"\x1f\x8b", gzip.open), (b"BZh", bz2.open), (b"\xfd7zXZ\0", lzma.open))
_DAMAGED = (EOFError, zlib.error, lzma.LZMAError, gzip.BadGzipFile)

_BY_PANDAS = "python -c \"import pandas; pandas.read_{0}('{{file}}').to_csv('{{stem}}.csv', index=False)\""
#: What a file that is not text begins with, what that is, and the line that makes text of it.
_OTHERS = (
    (b"PK\x03\x04", "a zip archive", "unzip -p {file} > {stem}"),
    (b"(\xb5/\xfd", "compressed with zstd", "zstd -d {file}"),
    (b"\xd0\xcf\x11\xe0", "an old Excel workbook", _BY_PANDAS.format("excel")),
    (b"SQLite format 3", "an SQLite database", "sqlite3 -csv -header {file} 'select * from NAME' > {stem}.csv"),
    (b"ORC", "an ORC file", _BY_PANDAS.format("orc")),
    (b"FEA1", "a Feather file", _BY_PANDAS.format("feather")),
)
_WITHIN_ZIP = (
    (b"xl/", "an Excel workbook", _BY_PANDAS.format("excel")),
    (b"opendocument.spreadsheet", "an OpenDocument spreadsheet", _BY_PANDAS.format("excel")),
)


@dataclass(frozen=True)
class Source:
    """An open file. `name` is what messages call it; `head` its first bytes, not taken yet."""

    path: Path
    name: str
    stream: io.BufferedReader[Any]
    head: bytes
    packed: bool

    @property
    def is_parquet(self) -> bool:
        """Whether it is Parquet."""
        return self.head.startswith(b"PAR1")

    @property
    def is_arrow(self) -> bool:
        """Whether it is Arrow's file or stream format; Hugging Face keeps data sets in the latter."""
        return self.head.startswith((b"ARROW1", b"\xff\xff\xff\xff"))

    def refuse_other_kinds(self) -> None:
        """Raise InvalidInput for what is no text, with the line that converts it."""
        found = next((other for other in _OTHERS if self.head.startswith(other[0])), None)
        if found is not None and found[0] == b"PK\x03\x04":
            found = next((other for other in _WITHIN_ZIP if other[0] in self.head), found)
        if found is not None:
            _, what, fix = found
            raise InvalidInput(f"{self.name}: {what}; convert it: {fix.format(file=self.path, stem=self.path.stem)}")

    def text(self, encoding: str | None = None, *, newline: str | None = None) -> Text:
        """Its text; `encoding` None: the Unicode that its mark tells, else UTF-8."""
        unicode, mark = encoding_of(self.head)
        self.stream.read(mark)
        return Text(self, encoding or unicode, newline)


class Text:
    """A file's text in pieces. `line`: the number of the line that the next piece begins in, from 1.

    newline: as `open` takes it. Raises InvalidInput, naming the line, for bytes that are no text of this encoding.
    """

    def __init__(self, source: Source, encoding: str, newline: str | None) -> None:
        self.name = source.name
        self._head = source.head
        self.line = 1
        # Escaped and looked for here: the decoder's own error could not tell the line.
        self._file = io.TextIOWrapper(source.stream, encoding, errors="surrogateescape", newline=newline)

    def __enter__(self) -> Text:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()

    def read(self) -> str:
        """The next piece; empty at the end."""
        return self._checked(self._file.read(64 * 1024))

    def read_line(self, limit: int = MAX_LINE_BYTES + 1) -> str:
        """The next line with its end, or the first `limit` characters of it; empty at the end."""
        return self._checked(self._file.readline(limit))

    def lines(self) -> Iterator[str]:
        """All further lines. Raises InvalidInput for one that is too long."""
        while line := self.read_line():
            if len(line) > MAX_LINE_BYTES:
                raise too_long(self.name, self.line)
            yield line

    def _checked(self, piece: str) -> str:
        if not piece.isascii():
            try:
                piece.encode()
            except UnicodeEncodeError as error:
                line = self.line + piece.count("\n", 0, error.start)
                raise InvalidInput(f"{self.name}, line {line}: {not_unicode(self.name, self._head)}") from None
        self.line += piece.count("\n")
        return piece


@contextlib.contextmanager
def opened(path: str | Path) -> Iterator[Source]:
    """A file, unpacked if it is compressed; `-` is standard input, which can be read once.

    What goes wrong while it is read becomes an InvalidInput that names it.
    """
    is_input = str(path) == STANDARD_INPUT
    name = "standard input" if is_input else str(path)
    with contextlib.ExitStack() as stack:
        try:
            # A descriptor of its own: to close it must not close the process's standard input.
            raw = io.FileIO(os.dup(0) if is_input else os.fspath(path))
            file = stack.enter_context(io.BufferedReader(raw, HEAD_BYTES))
            opener = next((opener for magic, opener in _PACKED if file.peek(8).startswith(magic)), None)
            stream = file
            if opener is not None:
                stream = stack.enter_context(io.BufferedReader(opener(file), HEAD_BYTES))
            yield Source(Path(path), name, stream, stream.peek(HEAD_BYTES), opener is not None)
        except _DAMAGED as error:
            raise InvalidInput(
                f"{name}: damaged, or not whole ({error or type(error).__name__}); copy it anew"
            ) from None
        except OSError as error:
            pattern = f"; for the files in it, write '{path}/*'" if isinstance(error, IsADirectoryError) else ""
            looked = f" in {os.getcwd()}" if isinstance(error, FileNotFoundError) and not os.path.isabs(path) else ""
            raise InvalidInput(f"{name}: {error.strerror or error}{looked}{pattern}") from None


def too_long(name: str, line: int) -> InvalidInput:
    """The refusal of a line, or a value, that is longer than is read at once."""
    return InvalidInput(f"{name}, line {line}: longer than {MAX_LINE_BYTES} bytes; split the example")
