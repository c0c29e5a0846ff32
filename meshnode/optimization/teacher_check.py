"""Checks a user's teacher before a search pays for anything else.

A provider's wildcard offers any name, so only a request shows whether the model exists. Both searches therefore start
with one run of the teacher, which also gives its price.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable

from meshnode.core.run_warnings import warn
from meshnode.core.text.redaction import hide_in_text
from meshnode.errors import InvalidInput
from meshnode.evaluation.failures import summarize
from meshnode.evaluation.results import Row
from meshnode.evaluation.run_writer import OpenRun
from meshnode.optimization.pipeline.fit import store_figure, stored_figure
from meshnode.optimization.teaching import Teaching
from meshnode.programs.tasks.result import TaskError
from meshnode.recovery import Category, Reason, Severity, category_of_name

TEACHER_USD = "teacher_run_usd"  # the stored metric
MAX_CHECKED = 3  # examples; a vendor may reject a request for its model, or only for its content


async def check_teacher(
    teaching: Teaching, run: OpenRun | None, run_once: Callable[[int], Awaitable[tuple[Row | None, float]]]
) -> float:
    """Return the dollars of one of the teacher's runs, or 0 if unknown. Raises InvalidInput if it cannot work.

    run_once: returns the row and the cost of an uncached run on the nth example. A resumed search makes none.
    """
    stored = await stored_figure(run, TEACHER_USD)
    if stored is not None:
        return stored
    for number in range(MAX_CHECKED):
        row, usd = await run_once(number)
        if row is None or row.error is None or not _is_rejection(row.error):
            break
        cause = hide_in_text(summarize(row.error))
    else:
        remedy = "check its model's name, key and settings"
        if "/" in teaching.model:
            remedy += ", and leave out a prefix that only DSPy needs, such as openai/"
        raise InvalidInput(f"the teacher cannot run: {cause}; {remedy}")
    if teaching.model and row is not None and row.error is None:
        _warn_if_unused(teaching.model, row)
    await store_figure(run, TEACHER_USD, usd)
    return usd


def warn_of_failures(rows: Iterable[Row]) -> None:
    """Warn if some of a teacher's runs have failed. Labeled examples would take their place unnoticed."""
    error = next((row.error for row in rows if row.error is not None), None)
    if error is not None:
        warn(f"runs of the teacher failed, and made no demo: {hide_in_text(summarize(error))}")


def _is_rejection(error: TaskError) -> bool:
    """Return whether a request was refused for a reason that waiting does not change."""
    if error.code == Reason.NO_SUCH_MODEL:  # elsewhere that is an outage, since the model's host may return
        return True
    category = category_of_name(error.code or error.type)
    return category is Category.REQUEST or category.severity is Severity.ERROR


def _warn_if_unused(model: str, row: Row) -> None:
    if row.facts is not None and not any(one[:2] == ("models", model) for one in row.facts):
        warn(
            f"the teacher's first run sent no request to {model}; a teacher replaces only the models that the program "
            "calls through DSPy or session.models"
        )
