"""What the doctor finds."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class Check:
    """One finding. `advice` is empty where all is well; where it is `ok` all the same, it is a hint."""

    check: str
    ok: bool
    found: str
    advice: str = ""
    shown: str | None = None  # what people read instead of `found`; "": another row says it already

    @property
    def is_well(self) -> bool:
        """Whether nothing is to be done."""
        return self.ok and not self.advice

    @property
    def status(self) -> str:
        """In a word, for people."""
        return "PROBLEM" if not self.ok else "hint" if self.advice else "ok"

    def for_scripts(self) -> dict[str, Any]:
        """What `--json` has of it."""
        return {"check": self.check, "ok": self.ok, "found": self.found, "advice": self.advice}
