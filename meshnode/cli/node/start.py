"""The `start` command, which runs one node."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from meshnode.cli.node.options import SettingsCommand, load
from meshnode.core.host.setup_advice import note_started_by_hand
from meshnode.core.runtime.garbage_collection import infrequent_collections
from meshnode.core.runtime.zombie_reaper import fork_if_init

if TYPE_CHECKING:
    from meshnode.core.logs import LogFormat


@click.command(cls=SettingsCommand)
@click.option(
    "--log-format",
    type=click.Choice(["auto", "json", "text"]),
    default="auto",
    help="The log format; auto is text in a terminal, otherwise JSON.",
)
def start(file: Path | None, log_format: LogFormat, **settings: Any) -> None:
    """Start a node.

    It runs until SIGTERM, Ctrl-C or `meshnode leave`.
    """
    note_started_by_hand()
    fork_if_init()  # may fork, so it must run before any thread starts
    with infrequent_collections():
        config = load(file, **settings)
        from meshnode.cli.node.serve import serve

    serve(config, log_format)
