"""start: run one node until it is told to leave."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from meshnode.cli.node_options import load, settings_options

if TYPE_CHECKING:
    from meshnode import Config
    from meshnode.core.logs import LogFormat


@click.command()
@settings_options
@click.option(
    "--log-format",
    type=click.Choice(["auto", "json", "text"]),
    default="auto",
    help="The form of the log; auto is text in a terminal, JSON elsewhere.",
)
@click.pass_obj
def start(
    tell: Callable[[Config, LogFormat], None] | None, /, file: Path | None, log_format: LogFormat, **settings: Any
) -> None:
    """Start a node.

    It runs until SIGTERM, Ctrl-C or `meshnode leave`.
    """
    config = load(file, **settings)
    if tell is not None:
        tell(config, log_format)  # another process will be the node (`meshnode.cli.apart`)
        return
    from meshnode.cli.serve import serve

    serve(config, log_format)
