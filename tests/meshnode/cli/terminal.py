"""Runs commands in a fake 80-column terminal."""

from __future__ import annotations

import io

import click
import pytest


class Terminal(io.StringIO):
    encoding = "utf-8"

    def isatty(self) -> bool:
        return True


def in_a_terminal(command: click.Command, monkeypatch: pytest.MonkeyPatch, *arguments: str) -> str:
    """Return the command's output."""
    out = Terminal()
    with monkeypatch.context() as patched:
        patched.setattr("sys.stdout", out)
        patched.setenv("COLUMNS", "80")
        patched.setenv("TERM", "dumb")
        command.main(list(arguments), standalone_mode=False)
    return out.getvalue()
