"""The `wal inspect` command. It reads the files directly, so it works when a node cannot start."""

from __future__ import annotations

from pathlib import Path

import click

from meshnode.cli.common.options import json_option
from meshnode.cli.common.output import print_json, print_line, print_status


@click.group()
def wal() -> None:
    """Inspect a node's write-ahead log."""


@wal.command()
@click.argument("path", type=click.Path(path_type=Path))
@click.option("--from", "first", metavar="INDEX", type=int, default=0, help="Print only entries from this index on.")
@json_option
@click.pass_context
def inspect(context: click.Context, path: Path, first: int, as_json: bool) -> None:
    """Print the contents of a log.

    PATH is a data directory, a log directory or one file. The command is read-only and safe while the node runs. Exit 1
    if the log is damaged.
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
        # Stream lines instead of building a table, because the log may be long.
        print_line(f"{line.offset:>10}  {line.what:<10} {index:>10} {term:>6} {line.bytes:>8}  {line.text}")
    if as_json:
        print_json(wanted)
    for line in damaged:
        print_status(f"error: {line.file}: damaged at offset {line.offset}: {line.text}")
    if damaged:
        context.exit(1)
