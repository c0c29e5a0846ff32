"""Runs the README's quick start, up to the first local evaluation."""

from __future__ import annotations

import os
from pathlib import Path

from tests.docs.pages import ROOT, blocks
from tests.docs.test_commands import arguments, shell_commands
from tests.support.commands import COMMANDS

README = ROOT / "README.md"
FILES = {"python": "app.py", "json": "dev.jsonl"}


def test_the_first_program_is_evaluated(tmp_path: Path) -> None:
    end = README.read_text().partition("\n## ")[0].count("\n")
    first = [block for block in blocks(README) if block.line < end]
    for block in first:
        if block.language in FILES:
            (tmp_path / FILES[block.language]).write_text(block.text)
    folder, outputs = tmp_path, []
    for words in (words for block in first if block.language == "sh" for words in shell_commands(block.text)):
        argv = arguments(words) or [""]
        if words[:1] == ["cd"]:
            folder /= words[1]
        elif argv[0] == "init" or (argv[0] == "eval" and "--app" in argv):
            done = COMMANDS.run(*argv, env=dict(os.environ), cwd=folder, timeout_s=120)
            assert done.returncode == 0, done.stderr
            outputs.append(done.stdout)
    assert "\nfailed    0\n" in outputs[-1]
