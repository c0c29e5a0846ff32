"""The README's first screen and local evaluation. tests/netns/test_readme.py runs the parts that need a mesh."""

from __future__ import annotations

import os
from pathlib import Path

from tests.docs.pages import ROOT, readme_blocks
from tests.docs.test_commands import arguments, shell_commands
from tests.support.commands import COMMANDS


def test_the_first_screen_names_the_design_and_the_commands() -> None:
    screen = (ROOT / "README.md").read_text().splitlines()[:45]
    text = " ".join(screen)
    assert [term for term in ("ZeroMQ", "gossip", "Raft", "meshnode join", "--seed") if term not in text] == []
    commands = {line.partition("#")[0].strip() for line in screen}
    assert {"make demo", "make test", "docker/up 2"} <= commands


def test_the_app_is_evaluated_without_a_node(tmp_path: Path) -> None:
    app, examples, commands = readme_blocks("Spreading an evaluation over the hosts")
    (tmp_path / "app.py").write_text(app)
    (tmp_path / "dev.jsonl").write_text(examples)
    argv = arguments(next(shell_commands(commands)))
    done = COMMANDS.run(*argv, env=dict(os.environ), cwd=tmp_path, timeout_s=120)
    assert done.returncode == 0, done.stderr
    assert "100.00" in done.stdout
