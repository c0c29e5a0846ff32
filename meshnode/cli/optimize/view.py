"""Shows a running optimization: its best score against the dollars spent, its candidates, and its instruction diff.

Progress is an `OptimizationProgress` as JSON.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from meshnode.cli.common.output import output_width, print_gap, print_rendered
from meshnode.cli.common.plot import plot
from meshnode.cli.common.warning_output import print_once
from meshnode.core.text.money import amount, dollars
from meshnode.core.text.terminal_escaping import visible

if TYPE_CHECKING:
    from rich.console import RenderableType

    from meshnode.optimization.results import OptimizationProgress

Progress = Mapping[str, Any]

PLOT_LINES = 5
MIN_ROWS, MAX_ROWS = 3, 10  # of the candidate table
MIN_DIFF_LINES = 4
CONTEXT_CHARS = 30  # of unchanged text on each side of a change
_MARKS = {"same": ("", "", "dim"), "removed": ("[-", "-]", "red"), "added": ("{+", "+}", "green")}  # as in git


@contextmanager
def live_view(program: str) -> Iterator[Callable[[Progress | OptimizationProgress], None]]:
    """Show progress in place on a terminal, and only the reasons for waiting elsewhere."""
    if not sys.stderr.isatty():
        yield lambda progress: print_once(
            progress.get("waiting") if isinstance(progress, Mapping) else progress.waiting
        )
        return
    import msgspec
    from rich.console import Console
    from rich.live import Live

    console = Console(stderr=True, highlight=False)
    latest: list[Progress | OptimizationProgress] = [{}]

    def draw() -> RenderableType:  # on Live's thread, so that frequent reports cost nothing
        return render(program, msgspec.to_builtins(latest[0]), console.width, console.height - 1)

    with Live(console=console, get_renderable=draw, transient=True, vertical_overflow="crop"):
        yield lambda progress: latest.__setitem__(0, progress)


def print_view(program: str, progress: Progress) -> None:
    """Print the view once, to stdout."""
    print_gap()
    print_rendered(render(program, progress, output_width(), 1000))


def render(program: str, progress: Progress, width: int, height: int) -> RenderableType:
    """Return the view, fitted to about `height` lines."""
    from rich.console import Group
    from rich.text import Text

    trials = progress.get("trials") or []
    lines = [f"{program}: {_headline(progress)}", *filter(None, [progress.get("waiting")]), *_curve(trials, width)]
    parts: list[RenderableType] = [Text(visible(line), no_wrap=True, overflow="ellipsis") for line in lines]
    diffs = progress.get("instruction_diffs") or []
    if trials:
        room = height - len(lines) - 3 - (MIN_DIFF_LINES + 2 if diffs else 0)
        parts += _table(trials, progress["best"], max(MIN_ROWS, min(MAX_ROWS, room)))
    if diffs:
        parts += [Text(f"\ninstructions of trial {progress['best']}", "bold"), *map(_diff, diffs)]
    return Group(*parts)


def _headline(progress: Progress) -> str:
    parts = [f"{progress['done']}/{progress['budget']} trials" if "budget" in progress else "starting"]
    if "best" in progress and progress["done"]:
        parts.append(f"best {progress['score']:.2f} (trial {progress['best']}), base {progress['base_score']:.2f}")
    if usd := (progress.get("spent") or {}).get("usd"):
        parts.append(dollars(usd))
    if failed := progress.get("failed"):
        parts.append(f"{failed:,} failed")
    if progress.get("is_testing"):
        parts.append("testing")
    return ", ".join([*parts, f"{progress['seconds']:.0f} s"] if "seconds" in progress else parts)


def _curve(trials: Sequence[Progress], width: int) -> list[str]:
    """Plot the finished trials against the dollars spent, or in order if nothing has a price."""
    done = [one for one in trials if one["status"] == "done"]
    is_priced = any(one["spent_usd"] for one in done)
    points = sorted(
        (float(f"{one['spent_usd'] or 0:.3g}") if is_priced else one["number"], one["score"]) for one in done
    )
    if len(points) < 2:
        return []
    title = "best score against " + ("dollars spent" if is_priced else "trials")
    unit = " USD" if is_priced else ""
    return ["", title, *plot(points, width=max(20, min(60, width - 8)), height=PLOT_LINES, unit=unit)]


def _table(trials: Sequence[Progress], best: int, rows: int) -> list[RenderableType]:
    """List the best candidate, then those that are running, then the latest to end."""
    from rich.table import Column, Table
    from rich.text import Text

    statuses = [one["status"] for one in trials]
    counts = ", ".join(f"{statuses.count(one)} {one}" for one in ("running", "done", "dropped") if one in statuses)
    running = sorted((one for one in trials if one["status"] == "running"), key=lambda one: -one["score"])
    ended = sorted(
        (one for one in trials if one["status"] != "running"),
        key=lambda one: (one["number"] != best, -(one["spent_usd"] or 0), -one["number"]),
    )
    running = running[: max(rows // 2, rows - len(ended))]
    shown = [*ended[:1], *running, *ended[1:]][:rows]
    columns = {
        "#trial": [str(one["number"]) for one in shown],
        "#score": [f"{one['score']:.2f}" for one in shown],
        "#examples": [f"{one['examples']:,}" for one in shown],
        "status": ["best" if (one["number"], one["status"]) == (best, "done") else one["status"] for one in shown],
        "model": [one.get("model") or "" for one in shown],
        "#USD/1,000": ["" if one.get("usd_per_1000") is None else amount(one["usd_per_1000"]) for one in shown],
        "from": [one["note"] for one in shown],
    }
    styles = [{"best": "bold", "dropped": "dim"}.get(status) for status in columns["status"]]
    columns = {name: cells for name, cells in columns.items() if any(cells)}
    heads = (Column(name.lstrip("#"), justify="right" if "#" in name else "left", no_wrap=True) for name in columns)
    table = Table(*heads, box=None, pad_edge=False)
    for style, *cells in zip(styles, *columns.values(), strict=True):
        table.add_row(*(Text(visible(cell)) for cell in cells), style=style)
    return [Text(f"\ncandidates: {counts}"), table]


def _diff(diff: Progress) -> RenderableType:
    from rich.text import Text

    line = Text(visible(f"{diff['predictor']}: ") if diff["predictor"] else "")
    for kind, text in diff["changes"]:
        opening, closing, style = _MARKS[kind]
        words = " ".join(text.split())
        if kind == "same" and len(words) > 3 * CONTEXT_CHARS:
            words = f"{words[:CONTEXT_CHARS]} … {words[-CONTEXT_CHARS:]}"
        if text[0].isspace():
            line.append(" ")
        if words:
            line.append(visible(opening + words + closing), style)
    return line
