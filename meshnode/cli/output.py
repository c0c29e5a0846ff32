"""How results look: one JSON value, or tables in a terminal. Nothing but results goes to stdout.

Every command writes by these functions only: they show what users wrote as text
(`meshnode.core.text.terminal_escaping`).
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterable, Mapping, Sequence
from shutil import get_terminal_size
from typing import Any, Literal, TextIO

from meshnode.core.host.safe_stdout import Printed
from meshnode.core.text.terminal_escaping import visible, visible_json

CELL = 60  # characters of a user's text in a table
CELL_OF_SCRIPTS = 500
COPIED = frozenset({"address", "run", "decision", "key"})  # columns that are of no use cut off; others make room

_reserved: TextIO | None = None


def reserve_stdout() -> None:
    """Keep stdout for results, and send all other output to stderr. Call this before loading an app.

    Descriptor 1 stays redirected until the process ends, which covers subprocesses, C extensions and exit handlers.
    """
    global _reserved
    is_captured = sys.stdout is not sys.__stdout__
    if _reserved is not None or is_captured:
        return  # an embedding program that captures the output keeps its descriptors
    sys.stdout.flush()
    _reserved = os.fdopen(os.dup(1), "w", encoding=sys.stdout.encoding, errors="backslashreplace")
    os.dup2(2, 1)
    sys.stdout = Printed(1)


def result_stream() -> TextIO:
    """The stdout that the command was started with."""
    return _reserved or sys.stdout


def print_json(value: Any, *, on_one_line: bool = False) -> None:
    """One JSON value and a line end; over several lines in a terminal, unless it is one of many."""
    indent = 2 if result_stream().isatty() and not on_one_line else None
    print_text(visible_json(json.dumps(value, ensure_ascii=not _is_unicode(), indent=indent)))


def print_json_list(values: Iterable[str]) -> None:
    """Encoded values as one JSON list, written as they come: there may be many."""
    print_text("\n]" if _write_each(values, "[\n") else "[\n]")


def print_json_object(value: Mapping[str, Any], name: str, items: Iterable[str]) -> None:
    """One JSON object, and in it a list `name` of encoded items, written as they come."""
    head = visible_json(json.dumps(dict(value), ensure_ascii=not _is_unicode()))
    result_stream().write(head[:-1] + f', "{name}": [')
    _write_each(items, "\n")
    print_text("]}")


def _write_each(items: Iterable[str], ahead: str) -> bool:
    """Each on a line of its own, `ahead` before the first; whether there were any."""
    first = ahead
    for item in items:
        result_stream().write(ahead + visible_json(item))
        ahead = ",\n"
    return ahead is not first


def brief(text: str, most: int | None = None) -> str:
    """The beginning of a text that would fill a table: a short one is whole."""
    # What scripts cut from a table's lines is whole as long as it fits into one.
    most = most or (CELL if result_stream().isatty() else CELL_OF_SCRIPTS)
    return text if len(text) <= most else f"{text[: most - 1]}…"


def print_table(
    columns: Sequence[str],
    rows: Iterable[Sequence[object]],
    *,
    title: str | None = None,
    spare: Sequence[str] = (),
) -> None:
    """A table. Columns whose name begins with "#" hold figures and are set to the right.

    spare: columns that are left out, the first one first, where a terminal has no room for all.
    """
    cells = [["" if cell is None else visible(cell) for cell in row] for row in rows]
    is_terminal = result_stream().isatty()
    # Without a terminal the width is a guess that would cut cells off: give what scripts read all the room it needs.
    width = _terminal_width() if is_terminal else 1000
    for column in spare:
        if _table_width(columns, cells) <= width:
            break
        at = columns.index(column)
        columns, *cells = ([*row[:at], *row[at + 1 :]] for row in (columns, *cells))
    _print_rich_table(columns, cells, title, width=width)


def _table_width(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> int:
    """The width of the unwrapped table: three characters between columns and one at each edge."""
    header = [column.removeprefix("#") for column in columns]
    return sum(max(map(len, column)) + 3 for column in zip(header, *rows, strict=True)) - 1


def _print_rich_table(columns: Sequence[str], rows: Iterable[Sequence[str]], title: str | None, *, width: int) -> None:
    from rich import box
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    table = Table(title=title and Text(visible(title)), box=box.SIMPLE_HEAD, title_justify="left", pad_edge=False)
    for column in columns:
        justify: Literal["left", "right"] = "right" if column.startswith("#") else "left"
        table.add_column(column.removeprefix("#"), justify=justify, no_wrap=column in COPIED)
    for row in rows:
        table.add_row(*map(Text, row))  # as Text: a name from another node must not be read as markup
    Console(file=result_stream(), width=width, highlight=False, soft_wrap=False).print(table)


def _terminal_width() -> int:
    if _reserved is not None and "COLUMNS" not in os.environ:
        return os.get_terminal_size(_reserved.fileno()).columns or 80
    return get_terminal_size().columns


def _is_unicode() -> bool:
    return (getattr(result_stream(), "encoding", None) or "utf-8").lower().replace("-", "") == "utf8"


def print_pairs(pairs: Mapping[str, object]) -> None:
    """Names and values, one a line."""
    width = max(map(len, pairs), default=0)
    for name, value in pairs.items():
        print_line(f"{name:<{width}}  {'-' if value is None else value}")


def print_line(line: str) -> None:
    """One line of a result."""
    print_text(visible(line))


def print_value(text: str) -> None:
    """A value by itself: as it is for a script, visible for a person."""
    print_text(visible(text) if result_stream().isatty() else text)


def print_text(text: str) -> None:
    """Lines that this program made, or that are as they have to be."""
    result_stream().write(text + "\n")
    result_stream().flush()


def say(line: str) -> None:
    """A line for people, on stderr."""
    sys.stderr.write(visible(line) + "\n")
    sys.stderr.flush()


def say_that_it_waits(what: str) -> None:
    """Before a command that prints nothing until something happens: who looks at a terminal wonders."""
    if sys.stderr.isatty():
        say(f"waiting for {what}; Ctrl-C ends it")
