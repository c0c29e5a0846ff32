"""The result type of `meshnode doctor`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class DoctorCheck:
    """One check's result. A check that is `ok` but has `advice` is a hint."""

    check: str
    ok: bool
    found: str
    advice: str = ""
    shown: str | None = None  # replaces `found` in the table; "" hides a redundant row

    @property
    def is_clean(self) -> bool:
        """Whether the check passed without a hint."""
        return self.ok and not self.advice

    @property
    def status(self) -> str:
        """The status label for the table."""
        return "PROBLEM" if not self.ok else "hint" if self.advice else "ok"

    def to_json(self) -> dict[str, Any]:
        """Return the fields for `--json`."""
        return {"check": self.check, "ok": self.ok, "found": self.found, "advice": self.advice}
