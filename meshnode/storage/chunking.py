"""Cuts values into chunks at boundaries that depend on their content (FastCDC), so that an edit changes few of them."""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import sha256

from pyfastcdc import FastCDC

from meshnode.errors import StorageError
from meshnode.recovery import Reason
from meshnode.storage.copies import Section

MIN_BYTES = 4096  # smaller values are stored as they are
#: Rows repeat short stretches, such as the turns of a conversation. Changing these would only lose sharing.
AVERAGE_BYTES = {"rows": 2048, "parts": 8192}


class DamagedValue(StorageError):
    """A stored part or row fails its checksum. key: its number or index. chunks: the ids of those that it lists."""

    def __init__(self, run_id: str, section: Section, key: int, chunks: Sequence[int]) -> None:
        super().__init__(
            f"{section[:-1]} {key} of run {run_id} is damaged in this store; start the host of its other copy, or "
            "restore a backup",
            reason=Reason.DAMAGED,
        )
        self.run_id, self.section, self.key, self.chunks = run_id, section, key, chunks


def split(value: bytes, section: Section) -> list[tuple[bytes, memoryview]]:
    """Return the SHA-256 digest and the content of each chunk."""
    return [(sha256(one.data).digest(), one.data) for one in FastCDC(AVERAGE_BYTES[section]).cut_buf(value)]
