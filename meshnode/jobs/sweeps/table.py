"""A sweep's table."""

from __future__ import annotations

import hashlib
from pathlib import Path

import msgspec

from consensus.machines.runs import Status
from meshnode.core.text.csv_text import csv_line
from meshnode.detached.pauses import Pause
from meshnode.jobs.files import save_files
from meshnode.jobs.reader import ResultFile
from meshnode.jobs.sweeps.grid import folder_names

CSV_FILE = "sweep.csv"
_COLUMNS = ("status", "score", "score_from", "cost_usd", "seconds", "host", "run", "reason")


class SweepMember(msgspec.Struct, frozen=True, kw_only=True):
    """One row. Only a member that is done has a score.

    Attributes:
        seconds: of all attempts.
        score_from: FILE:FIELD, "held-out", or "last evaluation" or "optimized program" with its size.
        cost_usd: None if unknown. If no copy of the job can be read, it has no values, and `reason` says so.
    """

    run: str
    status: Status
    reason: str
    cost_usd: float | None
    values: dict[str, str] = {}
    score: float | None = None
    score_from: str = ""
    seconds: float = 0.0
    host: str = ""
    warnings: list[str] = []
    pause: Pause | None = None


class SweepStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A sweep's table.

    Attributes:
        run: its id.
        status: "done" only if every member is.
        names: those of the values.
        missing: how many members have not been submitted, and `reason` then says whether they still may be.
        unconfirmed_usd: see `Spent`. It includes what a crash has left unattributed to a member.
        pause: while members are paused, the cause of one, and the advice for all.
    """

    run: str
    name: str
    status: Status
    budget: float | None
    spent_usd: float
    names: list[str]
    members: list[SweepMember]
    unconfirmed_usd: float = 0.0
    missing: int = 0
    reason: str = ""
    pause: Pause | None = None

    def folders(self) -> dict[str, str]:
        """Return the name of each member's results folder, by run id."""
        return folder_names({one.run: one.values for one in self.members})

    def to_csv(self) -> str:
        """Return the table as CSV. A cell that a spreadsheet would execute starts with an apostrophe."""
        header = [*(f"each.{name}" if name in _COLUMNS else name for name in self.names), *_COLUMNS]
        rows = ([*map(one.values.get, self.names), *(getattr(one, key) for key in _COLUMNS)] for one in self.members)
        return csv_line(header) + "".join(map(csv_line, rows))

    def save(self, folder: Path) -> Path:
        """Write `sweep.csv` into a folder. An older one is renamed."""
        data = self.to_csv().encode()
        file = ResultFile(CSV_FILE, len(data), hashlib.sha256(data).hexdigest())
        return save_files([file], [data], folder, self.run)[CSV_FILE]
