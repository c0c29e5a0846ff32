"""The `config` command, which shows the effective settings and their sources."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from meshnode.cli.common.options import json_option
from meshnode.cli.common.output import print_json, print_table
from meshnode.cli.connection.flags import tls_ca_option
from meshnode.cli.connection.http_client import get
from meshnode.cli.node.options import SettingsCommand, load
from meshnode.core.text.redaction import hide_secrets


@click.command(cls=SettingsCommand)
@click.option("--node", metavar="NAME|HOST:HTTPPORT|URL", help="Show the settings of this running node.")
@tls_ca_option
@json_option
def config(file: Path | None, node: str | None, as_json: bool, **settings: Any) -> None:
    """Show the effective settings and their sources.

    Accepts the flags of `meshnode start`. A source is a flag, a MESHNODE_ variable, a TOML file or the default. With
    --node, shows a running node's settings. Secrets are hidden. --json prints the values by name, and "sources".
    """
    values, sources = _of_node(node) if node is not None else _of_start(file, settings)
    if as_json:
        print_json({**values, "sources": sources})
    else:
        print_table(("setting", "value", "from"), ((name, value, sources[name]) for name, value in values.items()))


def _of_start(file: Path | None, settings: dict[str, Any]) -> tuple[dict[str, Any], dict[str, str]]:
    effective = load(file, **settings)
    return hide_secrets(effective.model_dump(mode="json")), effective.sources


def _of_node(node: str) -> tuple[dict[str, Any], dict[str, str]]:
    found = get(node, "/config")
    return found["values"], found["sources"]
