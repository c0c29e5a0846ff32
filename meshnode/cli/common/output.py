"""Prints results as JSON or tables. Only results go to stdout.

Commands must print through these functions, which escape user-supplied text (`meshnode.core.text.terminal_escaping`).
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterable, Mapping, Sequence, Sized
from shutil import get_terminal_size
from typing import TYPE_CHECKING, Any, TextIO

from meshnode.cli.common.hints import with_mesh_flags
from meshnode.core.host.safe_stdout import SafeTextStream
from meshnode.core.text.terminal_escaping import visible, visible_json

if TYPE_CHECKING:
    from rich.console import RenderableType
    from rich.table import Table

CELL = 60  # characters of a user's text in a table
PIPED_CELL = 500
PIPED_WIDTH = 100_000  # scripts get each row on one line
UNTRUNCATED_COLUMNS = frozenset({"address", "run", "decision", "key"})  # never truncated, because users copy them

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
    sys.stdout = SafeTextStream(1)


def result_stream() -> TextIO:
    """The stdout that the command was started with."""
    return _reserved or sys.stdout


def print_json(value: Any, *, on_one_line: bool = False) -> None:
    """Print one JSON value, indented in a terminal unless `on_one_line` is set."""
    indent = 2 if result_stream().isatty() and not on_one_line else None
    print_text(visible_json(json.dumps(value, ensure_ascii=not _is_unicode(), indent=indent)))


def print_json_list(values: Iterable[str]) -> None:
    """Stream encoded values as one JSON array."""
    print_text("\n]" if _write_each(values, "[\n") else "[\n]")


def print_json_object(value: Mapping[str, Any], name: str, items: Iterable[str]) -> None:
    """Print a JSON object, streaming the encoded items into its array `name`."""
    head = visible_json(json.dumps(dict(value), ensure_ascii=not _is_unicode()))
    result_stream().write(head[:-1] + f', "{name}": [')
    _write_each(items, "\n")
    print_text("]}")


def _write_each(items: Iterable[str], ahead: str) -> bool:
    """Write one item per line, with `ahead` before the first. Returns whether there were any."""
    first = ahead
    for item in items:
        result_stream().write(ahead + visible_json(item))
        ahead = ",\n"
    return ahead is not first


def brief(text: str, limit: int | None = None) -> str:
    """Truncate a string to fit a table cell."""
    # Piped output gets a higher limit, because scripts parse it.
    limit = limit or (CELL if result_stream().isatty() else PIPED_CELL)
    return text if len(text) <= limit else f"{text[: limit - 1]}…"


def print_table(
    columns: Sequence[str],
    rows: Iterable[Sequence[object]],
    *,
    title: str | None = None,
    spare: Sequence[str] = (),
) -> None:
    """Print a table. Columns whose name starts with "#" are numeric and right-aligned.

    spare: columns to drop, in order and after the empty ones, if the terminal is too narrow.
    """
    cells = [["" if cell is None else visible(cell) for cell in row] for row in rows]
    shown = fitting_columns(columns, cells, spare)
    if title:
        print_line(title)
    print_rendered(build_table([columns[at] for at in shown], ([row[at] for at in shown] for row in cells)))


def fitting_columns(
    columns: Sequence[str], rows: Sequence[Sequence[Sized]], spare: Sequence[str], *, gap: int = 3
) -> list[int]:
    """Return the indexes of the columns to show; see `print_table`. gap: the characters between two columns."""
    header = [column.removeprefix("#") for column in columns]
    widths = {at: max(map(len, column)) for at, column in enumerate(zip(header, *rows, strict=True))}
    empty = [at for at in widths if rows and not any(row[at] for row in rows)]
    available = output_width() - 2  # one character at each edge
    for at in (*empty, *map(columns.index, spare)):
        if sum(widths.values()) + gap * (len(widths) - 1) > available:
            widths.pop(at, None)
    return list(widths)


def build_table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> RenderableType:
    """Lay out escaped cells; see `print_table`."""
    from rich import box
    from rich.table import Table
    from rich.text import Text

    table = Table(box=box.SIMPLE_HEAD, pad_edge=False, show_edge=result_stream().isatty())
    for column in columns:
        add_column(table, column)
    for row in rows:
        table.add_row(*map(Text, row))  # as Text: a name from another node must not be read as markup
    return table


def add_column(table: Table, column: str) -> None:
    """Add a column. A long word continues on the next line, because names often differ only at the end."""
    no_wrap = column in UNTRUNCATED_COLUMNS
    table.add_column(
        column.removeprefix("#"),
        justify="right" if column.startswith("#") else "left",
        no_wrap=no_wrap,
        overflow="ellipsis" if no_wrap else "fold",
    )


def print_rendered(content: RenderableType) -> None:
    """Print a table or a view. In a pipe it has no blank lines and no trailing padding."""
    from rich.console import Console

    console = Console(file=result_stream(), width=output_width(), highlight=False)
    if result_stream().isatty():
        console.print(content)
        return
    text = "".join(segment.text for segment in console.render(content))
    print_text("\n".join(line.rstrip() for line in text.split("\n") if line.strip()))


def print_gap() -> None:
    """In a terminal, print a blank line between two sections."""
    if result_stream().isatty():
        print_text("")


def output_width() -> int:
    """Return the number of columns that results may use."""
    if not result_stream().isatty():
        return PIPED_WIDTH
    if _reserved is not None and "COLUMNS" not in os.environ:
        return os.get_terminal_size(_reserved.fileno()).columns or 80
    return get_terminal_size().columns


def _is_unicode() -> bool:
    return (getattr(result_stream(), "encoding", None) or "utf-8").lower().replace("-", "") == "utf8"


def print_pairs(pairs: Mapping[str, object]) -> None:
    """Print aligned names and values, one pair per line."""
    width = max(map(len, pairs), default=0)
    for name, value in pairs.items():
        print_line(f"{name:<{width}}  {'-' if value is None else value}".rstrip())


def failure_pairs(result: Mapping[str, Any]) -> dict[str, object]:
    """Return the failed rows of a result or status by cause, for `print_pairs`."""
    failures = result.get("failures") or {}
    return {f"cause {number}": f"{rows:,} x {cause}" for number, (cause, rows) in enumerate(failures.items(), 1)}


def print_line(line: str) -> None:
    """Print one escaped line to stdout."""
    print_text(visible(line))


def print_value(text: str) -> None:
    """Print a value, escaped in a terminal and verbatim otherwise."""
    print_text(visible(text) if result_stream().isatty() else text)


def print_text(text: str) -> None:
    """Print trusted text without escaping."""
    result_stream().write(text + "\n")
    result_stream().flush()


def print_status(line: str) -> None:
    """Print a status message to stderr."""
    sys.stderr.write(visible(with_mesh_flags(line)) + "\n")
    sys.stderr.flush()


def print_waiting(what: str) -> None:
    """In a terminal, print a notice that the command is waiting for events."""
    if sys.stderr.isatty():
        print_status(f"waiting for {what}; press Ctrl-C to stop")
