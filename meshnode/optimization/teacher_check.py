"""Checks a user's teacher before a search pays for anything else.

A provider's wildcard offers any name, so only a request shows whether the model exists. Both searches therefore start
with one run of the teacher, which also gives its price.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable

from meshnode.core.run_warnings import warn
from meshnode.core.text.redaction import hide_in_text
from meshnode.errors import InvalidInput
from meshnode.evaluation.outages import summarize
from meshnode.evaluation.results import Row
from meshnode.evaluation.run_writer import OpenRun
from meshnode.optimization.sampling import store_figure, stored_figure
from meshnode.optimization.teaching import Teaching
from meshnode.recovery import Severity, category_of_name

TEACHER_USD = "teacher_run_usd"  # the stored metric


async def check_teacher(
    teaching: Teaching, run: OpenRun | None, run_once: Callable[[], Awaitable[tuple[Row | None, float]]]
) -> float:
    """Return the dollars of one of the teacher's runs, or 0 if unknown. Raises InvalidInput if it cannot work.

    run_once: returns the row and the cost of an uncached run. A resumed search does not repeat it.
    """
    stored = await stored_figure(run, TEACHER_USD)
    if stored is not None:
        return stored
    row, usd = await run_once()
    if row is not None:
        _check_row(row, teaching.model)
    await store_figure(run, TEACHER_USD, usd)
    return usd


def warn_of_failures(rows: Iterable[Row]) -> None:
    """Warn if some of a teacher's runs have failed. Labeled examples would take their place unnoticed."""
    error = next((row.error for row in rows if row.error is not None), None)
    if error is not None:
        warn(f"runs of the teacher failed, and made no demo: {hide_in_text(summarize(error))}")


def _check_row(row: Row, model: str) -> None:
    if row.error is not None:
        if category_of_name(row.error.code or row.error.type).severity is Severity.ERROR:
            cause = hide_in_text(summarize(row.error))
            raise InvalidInput(f"the teacher cannot run: {cause}; check its model's name and key, and start again")
    elif model and row.facts is not None and not any(one[:2] == ("models", model) for one in row.facts):
        warn(
            f"the teacher's first run sent no request to {model}; a teacher replaces only the models that the program "
            "calls through DSPy or session.models"
        )
