"""A job's output: redacted, bounded, and cut into pages. No I/O and no clock.

The log is a UTF-8 stream addressed by byte offset. Its first `HEAD_PAGES` pages are permanent, and later ones take
turns in a ring of `TAIL_PAGES`, so a long log loses its middle.
"""

from __future__ import annotations

import codecs
import os
from collections.abc import Iterable

import msgspec

from meshnode.core.text.redaction import MAX_SECRET_BYTES, Redaction, registered_secrets, secrets_of
from meshnode.jobs.parts import LOG_PAGES
from meshnode.storage.copies import Part

PAGE_BYTES = 64 << 10
HEAD_PAGES = 64
TAIL_PAGES = 192
MAX_PENDING = 8 << 20  # characters not yet stored; beyond this the older half is dropped
BATCH = 512 << 10  # characters per write
MIN_SECRET = 4  # hiding anything shorter would make the log unreadable


class Page(msgspec.Struct, array_like=True, frozen=True):
    """One page of the log, as stored."""

    number: int
    data: bytes


def part_of_page(page: int) -> int:
    """Return the number of the part that holds a page."""
    return LOG_PAGES + (page if page < HEAD_PAGES else HEAD_PAGES + (page - HEAD_PAGES) % TAIL_PAGES)


def first_stored(offset: int, size: int) -> int:
    """Return the first offset from `offset` on that a log of `size` bytes still has."""
    if offset < HEAD_PAGES * PAGE_BYTES:
        return offset
    return max(offset, ((size - 1) // PAGE_BYTES - TAIL_PAGES + 1) * PAGE_BYTES)


class JobLog:
    """Turns output into the parts to store. size, last_page: the log's length so far, and its incomplete last page."""

    def __init__(self, size: int = 0, last_page: bytes = b"") -> None:
        self.size = size
        self._page = last_page
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self._pending: list[str] = []
        self._pending_length = 0
        self._has_new_output = False
        self._secrets: set[str] = set()
        self.hide([*registered_secrets(), *secrets_of(os.environ)])

    @property
    def is_behind(self) -> bool:
        """Whether more output is pending than one write takes."""
        return self._pending_length > BATCH

    def hide(self, secrets: Iterable[str]) -> None:
        """Redact these values from now on, and each line of those that have several."""
        forms = {form.strip() for secret in secrets for form in (secret, *secret.splitlines())}
        self._secrets |= {form for form in forms if len(form) >= MIN_SECRET}
        self.redaction = Redaction(self._secrets)

    def add_output(self, data: bytes) -> None:
        """Append the command's output."""
        self._append(self._decoder.decode(data))
        if self._pending_length > MAX_PENDING:
            text = self._take_pending()[-MAX_PENDING // 2 :]
            start = _after_last_break(text[: len(text) // 4])  # a cut inside a line could leave half a secret
            self._append(f"\n[meshnode: output omitted, it came faster than it can be stored]\n{text[start:]}")

    def add_note(self, note: str) -> None:
        """Append a line of meshnode's own."""
        self.add_lines(f"[meshnode: {note}]\n")

    def add_lines(self, text: str) -> None:
        """Append whole lines that do not come from the command."""
        last = self._pending[-1][-1] if self._pending else self._page[-1:].decode(errors="replace")
        self._append(("" if last in ("", "\n") else "\n") + text)

    def take_parts(self, *, is_final: bool = False) -> list[Part]:
        """Return the pages that the next batch of output changes; none if there is nothing to store.

        A secret may arrive in pieces. So an incomplete line waits for one more call, and its end waits for as long as
        it could be the start of a secret, unless the output has ended.
        """
        text = self._take_pending()
        end = _after_last_break(text[:BATCH])
        if not end and is_final and len(text) <= BATCH:
            end = len(text)
        elif not end and (len(text) > BATCH or not self._has_new_output):
            end = self._last_safe_cut(text[:BATCH])
        self._append(text[end:])
        self._has_new_output = False
        return self._pages(self.redaction.text(text[:end]).encode()) if end else []

    def _append(self, text: str) -> None:
        if text:
            self._has_new_output = self._has_new_output or not self._pending or "\n" in text or "\r" in text
            self._pending.append(text)
            self._pending_length += len(text)

    def _take_pending(self) -> str:
        text = "".join(self._pending)
        self._pending, self._pending_length = [], 0
        return text

    def _last_safe_cut(self, text: str) -> int:
        """Return the last position that is not inside a secret, or inside an end of `text` with which one starts."""
        cut = len(text)
        earliest = cut - MAX_SECRET_BYTES  # overlapping matches could otherwise hold back all output
        while cut > earliest:
            start = min((_start_of_split_secret(secret, text, cut) for secret in self._secrets), default=cut)
            if start == cut:
                break
            cut = start
        return cut

    def _pages(self, added: bytes) -> list[Part]:
        first, data = self.size // PAGE_BYTES, self._page + added
        self.size += len(added)
        self._page = data[len(data) - self.size % PAGE_BYTES :]
        pages = (Page(first + at // PAGE_BYTES, data[at : at + PAGE_BYTES]) for at in range(0, len(data), PAGE_BYTES))
        return [Part(part_of_page(page.number), msgspec.msgpack.encode(page)) for page in pages]


def _start_of_split_secret(secret: str, text: str, cut: int) -> int:
    """Return where the first possible occurrence of a secret that spans `cut` starts, or `cut` if there is none."""
    start = max(0, cut - len(secret) + 1)
    while (start := text.find(secret[0], start, cut)) >= 0:
        if secret.startswith(text[start : start + len(secret)]):
            return start
        start += 1
    return cut


def _after_last_break(text: str) -> int:
    return max(text.rfind("\n"), text.rfind("\r")) + 1
