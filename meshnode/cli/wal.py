"""wal inspect: a node's log on disk, for people. It asks no node: the log of one that does not start can be read."""

from __future__ import annotations

from pathlib import Path

import click

from meshnode.cli.options import json_option
from meshnode.cli.output import print_json, print_line, say


@click.group()
def wal() -> None:
    """Look into a node's log on disk."""


@wal.command()
@click.argument("path", type=click.Path(path_type=Path))
@click.option("--from", "first", metavar="INDEX", type=int, default=0, help="Print only entries from this index on.")
@json_option
@click.pass_context
def inspect(context: click.Context, path: Path, first: int, as_json: bool) -> None:
    """Print what a log holds.

    PATH is a data directory, a log's directory, or one file. Nothing is changed, and the node may run. Exit 1 if
    the log is damaged.
    """
    import msgspec

    from meshnode.state.wal.inspection import inspect as read

    damaged = []
    wanted = []
    file = ""
    for line in read(path):
        if line.what == "damaged":
            damaged.append(line)
        if line.what == "entry" and (line.index or 0) < first:
            continue
        if as_json:
            wanted.append(msgspec.to_builtins(line))
            continue
        if line.file != file:
            file = line.file
            print_line(file)
            print_line(f"{'offset':>10}  {'what':<10} {'index':>10} {'term':>6} {'bytes':>8}")
        index, term = ("" if number is None else number for number in (line.index, line.term))
        # Line by line, not as a table: a log may be long, and its beginning is of use while the rest is read.
        print_line(f"{line.offset:>10}  {line.what:<10} {index:>10} {term:>6} {line.bytes:>8}  {line.text}")
    if as_json:
        print_json(wanted)
    for line in damaged:
        say(f"error: {line.file}: damaged at offset {line.offset}: {line.text}")
    if damaged:
        context.exit(1)
