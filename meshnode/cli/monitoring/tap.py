"""The `tap` command, which streams the spans and events of the whole mesh."""

from __future__ import annotations

import time
from functools import partial
from typing import Any
from urllib.parse import quote

import click

from meshnode.cli.common.options import json_option
from meshnode.cli.common.output import print_json, print_line, print_waiting
from meshnode.cli.connection.flags import mesh_options
from meshnode.cli.connection.http_client import get_lines
from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.cli.connection.reconnection import across_restarts


@click.command()
@mesh_options
@json_option
@click.option(
    "--filter",
    "wanted",
    default="",
    metavar="WORDS",
    help="Show only spans with all these words in name, node, trace or attributes. `error` and `slow>SECONDS` work, "
    "too.",
)
@click.option("--count", type=int, metavar="N", help="Exit after N lines.")
def tap(node: MeshConnection, as_json: bool, wanted: str, count: int | None) -> None:
    """Stream operations from all nodes, one per line.

    Prints each finished span and each mesh event. Press Ctrl-C to stop.
    """
    print_waiting("operations")
    read = partial(get_lines, path=f"/tap?filter={quote(wanted)}", keepalives=True)
    for number, line in enumerate(across_restarts(node, read, caveat=" (operations until then are not shown)"), 1):
        if as_json:
            print_json(line, on_one_line=True)
        else:
            print_line(readable(line))
        if number == count:
            return


def readable(line: dict[str, Any]) -> str:
    """Format a span or event as one line."""
    if line["kind"] == "span":
        when = time.strftime("%H:%M:%S", time.localtime(line["start_ns"] / 1e9))
        more = " ".join(f"{key}={value}" for key, value in line["attributes"].items())
        failed = f"  {line['error']}" if line["error"] else ""
        took = f"{line['seconds'] * 1e3:10.2f} ms"
        return f"{when}  {line['trace'][:8]}  {line['node']:<14} {took}  {line['name']}{failed}  {more}".rstrip()
    when = time.strftime("%H:%M:%S")
    if line["kind"] == "dropped":
        return f"{when}  {line['count']} spans of {line['node']} were dropped: this reader is too slow; use --filter"
    return f"{when}  {line['what']:<8}  {line['text']}"
