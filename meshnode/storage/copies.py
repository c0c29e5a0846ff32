"""The record types for writing a detached run to a run store, and for copying it between stores."""

from __future__ import annotations

import time
from typing import Literal, TypeAlias

import msgspec

from meshnode.storage.runs import Checkpoint, Finished, Point, Run

#: "history" is the run itself with its metrics and last checkpoint.
Section: TypeAlias = Literal["parts", "rows", "history"]

STATUS_PART = -999  # see `meshnode.detached.stored_status`
PRUNED = 2**63 - 1  # the fence of a deleted copy, which rejects every write
#: A restore adds this to each run's fencing epoch, to overtake the owners that it has had since the backup.
RUN_EPOCH_GAP = 1000
#: The new epoch is at least the seconds since this Unix time, to overtake an earlier restore of the same backup.
RUN_EPOCH_ORIGIN_S = 1_750_000_000


class Part(msgspec.Struct, array_like=True, frozen=True):
    """A numbered blob: a run's options, a chunk of its inputs, or its result."""

    number: int
    data: bytes


class Delta(msgspec.Struct, array_like=True, frozen=True):
    """One atomic, idempotent write. Each item replaces a stored one with the same key.

    creates: whether the copy may be missing. Any other write to a missing copy fails, because it would leave a gap.
    """

    run: Run | None = None
    creates: bool = False
    parts: list[Part] = []
    rows: list[Finished] = []
    points: list[Point] = []
    checkpoints: list[Checkpoint] = []

    @property
    def last(self) -> int | None:
        """The key after which the next page starts, or None if this page is empty."""
        if self.rows:
            return self.rows[-1].index
        return self.parts[-1].number if self.parts else None


class StoreInfo(msgspec.Struct, array_like=True, frozen=True):
    """A store's identity, equal on all nodes that use it. is_server: a database server, which needs no second copy."""

    id: str
    is_server: bool = False
    has_room: bool = True
    is_leaving: bool = False  # the node that reports this

    @property
    def accepts(self) -> bool:
        """Whether the store takes new copies."""
        return self.has_room and not self.is_leaving


def fence_of(epoch: int, sequence: int = 0) -> int:
    """Return a fencing token. A store rejects writes with a lower token than the highest it has seen."""
    return epoch << 32 | sequence


def restored_epoch(latest_known: int) -> int:
    """Return a fencing epoch for a restored run that is beyond any in the replaced history."""
    return max(int(time.time()) - RUN_EPOCH_ORIGIN_S, latest_known + RUN_EPOCH_GAP)
