"""The result type of `meshnode doctor`, and its display in a terminal."""

from __future__ import annotations

import textwrap
from collections.abc import Iterable
from dataclasses import dataclass
from shutil import get_terminal_size
from typing import Any

from meshnode.cli.common.output import print_line

_INDENT = " " * len("PROBLEM  ")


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
        if not self.ok:
            return "PROBLEM"
        return "hint" if self.advice else "ok"

    def to_json(self) -> dict[str, Any]:
        """Return the fields for `--json`."""
        return {"check": self.check, "ok": self.ok, "found": self.found, "advice": self.advice}


def print_checks(checks: Iterable[DoctorCheck]) -> None:
    """Print checks as a wrapped list, since a table's columns would cut addresses and commands short."""
    wrapper = textwrap.TextWrapper(max(get_terminal_size().columns, 20), break_on_hyphens=False)
    wrapper.initial_indent = wrapper.subsequent_indent = _INDENT
    for check in checks:
        if check.shown != "":
            first, *rest = wrapper.wrap(f"{check.check}: {check.shown or check.found}")
            print_line(f"{check.status:<{len(_INDENT)}}{first.lstrip()}")
            for line in (*rest, *wrapper.wrap(check.advice and f"-> {check.advice}")):
                print_line(line)
