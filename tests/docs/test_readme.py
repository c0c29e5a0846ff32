"""The README's first screen. test_readme.py in tests/netns and tests/docker follows the rest."""

from __future__ import annotations

from tests.docs.pages import ROOT, code
from tests.docs.readme_tour import APP, CLUSTER_UP, SELECT, TICKETS


def test_the_first_screen_names_the_design_and_the_commands() -> None:
    screen = (ROOT / "README.md").read_text().splitlines()[:55]
    text = " ".join(screen)
    assert [term for term in ("ZeroMQ", "gossip", "Raft", "held-out score") if term not in text] == []
    commands = {line.partition("#")[0].strip() for line in screen}
    assert {"make demo", "make test", CLUSTER_UP, SELECT} <= commands


def test_the_app_is_shown_as_it_is() -> None:
    assert (TICKETS / "triage.py").read_text().endswith(APP)


def test_the_named_source_folders_exist() -> None:
    folders = [one.text for one in code(ROOT / "README.md") if one.text.endswith("/")]
    assert "channels/" in folders
    assert [name for name in folders if not (ROOT / name).is_dir()] == []
