"""Exports rows as tables for pandas, notebooks and CSV."""

from __future__ import annotations

import html
from collections.abc import Iterable
from importlib import import_module
from typing import Any

from meshnode.core.text.csv_text import csv_line
from meshnode.core.text.json_text import from_json, to_json
from meshnode.core.text.media import with_media_named
from meshnode.core.user_types import contents_of
from meshnode.errors import InvalidInput

SHOWN = 200  # characters of a cell in a notebook


def plain(value: Any) -> Any:
    """Convert a value to JSON types: dates to strings, bytes to base64, NaN to null, objects to fields or a repr."""
    return from_json(to_json(value, lambda one: contents_of(one, repr)))


def columns_of(row: Any) -> dict[str, Any]:
    """Flatten a row into its own fields plus `input.NAME` and `prediction.NAME` columns."""
    data = {"index": row.index, "score": row.score, "error": error_line(row), "node": row.node}
    data |= {"seconds": round(row.seconds, 6), **metric_columns(row)}
    return data | _spread("input", row.example) | _spread("prediction", row.prediction)


def metric_columns(row: Any) -> dict[str, Any]:
    """Return the optional columns that every table of rows has: `score.NAME`, `feedback` and `truncated`."""
    optional = {name: value for name in ("feedback", "truncated") if (value := getattr(row, name))}
    return {f"score.{name}": score for name, score in row.scores.items()} | optional


def error_line(row: Any) -> str | None:
    """Format a row's error. If there is a prediction, the error is attributed to the metric."""
    if row.error is None:
        return None
    prefix = "the metric: " if row.prediction is not None else ""
    return f"{prefix}{row.error.type}: {row.error.message}"


def line_of(value: Any, most: int) -> str:
    """Format a value as one truncated line. Field names appear only if there are several."""
    if value is None:
        return ""
    data = with_media_named(plain(value))
    if isinstance(data, dict) and len(data) == 1:
        data = next(iter(data.values()))
    if isinstance(data, dict):
        text = " · ".join(f"{name}: {line_of(one, most)}" for name, one in data.items())
    else:
        text = data if isinstance(data, str) else to_json(data).decode()
    text = " ".join(text[: 4 * most].split())
    return text if len(text) <= most else f"{text[: most - 1]}…"


def frame(rows: Iterable[Any]) -> Any:
    """Return the rows as a pandas.DataFrame, by row index. Raises InvalidInput if pandas is not installed."""
    try:
        pandas = import_module("pandas")
    except ModuleNotFoundError:
        raise InvalidInput("to_pandas needs pandas; pip install pandas") from None
    found = [columns_of(row) for row in rows]
    return pandas.DataFrame(found).set_index("index") if found else pandas.DataFrame()


class CsvLines:
    """Formats rows as CSV. The first row defines the columns; later extra fields go into `more`."""

    def __init__(self) -> None:
        self._names: list[str] | None = None

    def line(self, row: Any) -> str:
        """Format a row, preceded by the header on the first call."""
        data = columns_of(row)
        header = ""
        if self._names is None:
            self._names = list(data)
            header = csv_line([*self._names, "more"])
        more = {name: value for name, value in data.items() if name not in self._names}
        values = [*map(data.get, self._names), more or None]
        return header + csv_line(str(value) if isinstance(value, int | float) else value for value in values)


def html_table(title: str, rows: Iterable[Any]) -> str:
    """Render an escaped HTML table for a notebook."""
    data = [with_media_named(columns_of(row)) for row in rows]
    names = list(dict.fromkeys(name for row in data for name in row))
    head = "".join(f"<th>{html.escape(name)}</th>" for name in names)
    body = "".join(
        "<tr>" + "".join(f"<td>{html.escape(_short(row.get(name)))}</td>" for name in names) + "</tr>" for row in data
    )
    return f"<p>{html.escape(title)}</p><table><thead><tr>{head}</tr></thead><tbody>{body}</tbody></table>"


def _spread(name: str, value: Any) -> dict[str, Any]:
    if value is None:
        return {}
    data = plain(value)
    return {f"{name}.{key}": one for key, one in data.items()} if isinstance(data, dict) else {name: data}


def _short(value: Any) -> str:
    if value is None:
        return ""
    text = f"{value:.4g}" if isinstance(value, float) else str(value)
    return text if len(text) <= SHOWN else f"{text[:SHOWN]}…"
