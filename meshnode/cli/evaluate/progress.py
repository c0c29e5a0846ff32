"""Shows the progress of an evaluation."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from meshnode.cli.common.warning_output import print_once
from meshnode.core.text.money import dollars

Show = Callable[[dict[str, Any]], None]


def progress_bar(program: str) -> AbstractContextManager[Show]:
    """Show progress on a terminal, and only the reasons for waiting elsewhere."""
    return _rich_bar(program) if sys.stderr.isatty() else _no_bar()


@contextmanager
def _no_bar() -> Iterator[Show]:
    yield lambda progress: print_once(progress.get("waiting"))


@contextmanager
def _rich_bar(program: str) -> Iterator[Show]:
    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

    columns = (
        TextColumn("{task.description}", markup=False),
        BarColumn(),
        MofNCompleteColumn(),
        TextColumn("{task.fields[rate]}", markup=False),
        TextColumn("{task.fields[score]}", markup=False),
        TimeRemainingColumn(),
    )
    with Progress(*columns, console=Console(stderr=True), transient=True, refresh_per_second=25) as bar:
        task = bar.add_task(program, total=None, rate="", score="")

        def show(progress: dict[str, Any]) -> None:
            failed = f", {progress['failed']} failed" if progress["failed"] else ""
            score = f"score {progress['score']:.2f}" if progress.get("scored", True) else "running"
            spent = f", {dollars(usd)}" if (usd := (progress.get("spent") or {}).get("usd")) else ""
            bar.update(
                task,
                completed=progress["done"],
                total=progress["total"],
                rate=f"{progress['rate']:.1f}/s",
                score=progress.get("waiting") or score + failed + spent,
            )

        yield show
