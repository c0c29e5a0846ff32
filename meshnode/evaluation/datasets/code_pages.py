"""Detects a table's code page. Excel's plain "CSV" uses the machine's code page and has no BOM."""

from __future__ import annotations

import warnings

from meshnode.core.run_warnings import current_warnings
from meshnode.core.text.code_pages import likely_pages
from meshnode.core.text.text_files import encoding_of, not_unicode
from meshnode.errors import InvalidInput
from meshnode.evaluation.datasets.file_source import Source


class DataWarning(UserWarning):
    """A file was read using a guess that the user should check."""


def warn_of_data(message: str) -> None:
    """Issue a DataWarning, and store it with the run that is reading the data, if any."""
    warnings.warn(message, DataWarning, stacklevel=2)
    current_warnings().add(message, is_shown=True)


def page_of(source: Source) -> str | None:
    """Return a table's code page with a warning, or None for Unicode. Raises InvalidInput if it is ambiguous."""
    head = source.head
    if head.isascii() or encoding_of(head) != ("utf-8", 0):
        return None
    text = head.decode("utf-8", "surrogateescape")[:-3]  # the last letter may be cut off
    strange = sum("\udc80" <= letter <= "\udcff" for letter in text)
    if sum(letter > "\x7f" for letter in text) >= 2 * strange:
        return None  # UTF-8 with a few bad bytes at most; the reader reports their line
    likely = likely_pages(head)
    if len(likely) != 1:
        raise InvalidInput(f"{source.name}: {not_unicode(source.name, head)}")
    [page] = likely
    warn_of_data(f"{source.name} is not UTF-8; it was read as {page}. If characters look wrong, save it as CSV UTF-8")
    return page
