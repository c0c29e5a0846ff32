"""Displays live progress in a notebook cell, on a terminal line, or as periodic log lines.

    mesh.evaluate("qa", examples, on_progress=meshnode.show_progress())

The result is an ordinary `on_progress` callback for `evaluate` or `optimize`. IPython is only used if already loaded.
"""

from __future__ import annotations

import html
import sys
import time
from collections.abc import Callable
from importlib import import_module
from typing import Any, TextIO, TypeAlias

from meshnode.core.text.counts import counted
from meshnode.core.text.money import dollars
from meshnode.core.text.terminal_escaping import visible
from meshnode.evaluation.results import Progress
from meshnode.optimization.results import OptimizationProgress

AnyProgress: TypeAlias = Progress | OptimizationProgress

NODES_SHOWN = 6
LINE_EVERY_S = 10.0  # when the stream is not a terminal


def show_progress(label: str = "", *, to: TextIO | None = None) -> Callable[[AnyProgress], None]:
    """Return a callback that displays progress in place. Text goes to `to`, or stderr."""
    display = None if to is not None else _notebook_display()
    if display is not None:
        return _NotebookDisplay(label, display)
    stream = to if to is not None else sys.stderr
    return _TerminalDisplay(label, stream) if stream.isatty() else _LogDisplay(label, stream)


def describe(progress: AnyProgress) -> str:
    """Format one line with the rows done, score, failures, rate, time left and rows per node."""
    total = _total(progress)
    parts = [f"{progress.done}/{total}" if total else f"{progress.done}", f"score {progress.score:.2f}"]
    if isinstance(progress, OptimizationProgress):
        parts += [f"trial {progress.best}", f"base {progress.base_score:.2f}", counted(progress.evaluated, "run")]
        if dropped := sum(one.status == "dropped" for one in progress.trials):
            parts.append(f"{dropped} dropped")
        if progress.spent is not None and progress.spent.usd:
            parts.append(dollars(progress.spent.usd))
        return "  ".join([*parts, f"{progress.seconds:.0f} s"])
    if progress.failed:
        parts.append(f"{progress.failed} failed")
    parts.append(f"{progress.rate:.1f}/s")
    if progress.seconds_left is not None:
        parts.append(f"{progress.seconds_left:.0f} s left")
    busiest = sorted(progress.nodes.items(), key=lambda item: (-item[1], item[0]))
    nodes = ", ".join(f"{name} {count}" for name, count in busiest[:NODES_SHOWN])
    more = f" and {len(busiest) - NODES_SHOWN} more" if len(busiest) > NODES_SHOWN else ""
    return "  ".join([*parts, nodes + more] if nodes else parts)


class _DisplayObject:
    """A notebook display object, rendered as HTML or plain text."""

    def __init__(self, label: str, progress: AnyProgress) -> None:
        self._label, self._progress = label, progress

    def __repr__(self) -> str:
        return f"{self._label} {describe(self._progress)}".strip()

    def _repr_html_(self) -> str:
        progress = self._progress
        total = _total(progress)
        bar = f'<progress value="{progress.done}" max="{total}"></progress> ' if total else ""
        return f"<div>{html.escape(self._label)} {bar}<code>{html.escape(describe(progress))}</code></div>"


class _NotebookDisplay:
    """Updates one notebook output in place."""

    def __init__(self, label: str, display: Any) -> None:
        self._label, self._display = label, display
        self._handle: Any = None

    def __call__(self, progress: AnyProgress) -> None:
        shown = _DisplayObject(self._label, progress)
        if self._handle is None:
            self._handle = self._display(shown, display_id=True)
        else:
            self._handle.update(shown)


class _TerminalDisplay:
    """Overwrites one terminal line until the run finishes."""

    def __init__(self, label: str, stream: TextIO) -> None:
        self._label, self._stream = label, stream

    def __call__(self, progress: AnyProgress) -> None:
        text = f"{self._label} {describe(progress)}".strip()
        self._stream.write(f"\r\x1b[K{visible(text)}" + ("\n" if _is_done(progress) else ""))
        self._stream.flush()


class _LogDisplay:
    """Prints a line periodically and at the end."""

    def __init__(self, label: str, stream: TextIO) -> None:
        self._label, self._stream = label, stream
        self._next_at = time.monotonic() + LINE_EVERY_S

    def __call__(self, progress: AnyProgress) -> None:
        if _is_done(progress) or time.monotonic() >= self._next_at:
            self._next_at = time.monotonic() + LINE_EVERY_S
            self._stream.write(visible(f"{self._label} {describe(progress)}".strip()) + "\n")
            self._stream.flush()


def _total(progress: AnyProgress) -> int | None:
    return progress.budget if isinstance(progress, OptimizationProgress) else progress.total


def _is_done(progress: AnyProgress) -> bool:
    total = _total(progress)
    return total is not None and progress.done >= total


def _notebook_display() -> Any:
    """Return IPython's `display` in a notebook kernel, or None. A plain IPython shell uses the terminal."""
    ipython = sys.modules.get("IPython")
    shell = ipython.get_ipython() if ipython is not None else None
    if shell is None or getattr(shell, "kernel", None) is None:
        return None
    return import_module("IPython.display").display
