"""Classifies the error of a row by its code."""

from __future__ import annotations

from meshnode.core.legacy_errors import budget_error_in, names_model_failure
from meshnode.errors import BudgetUsedUp
from meshnode.programs.tasks.result import TaskError, TaskReply
from meshnode.recovery import Category, category_of_name

_INFRASTRUCTURE = frozenset(
    {Category.ACCESS, Category.UNREACHED, Category.STOPPING, Category.BUSY, Category.FAILED, Category.LOCKED}
)


def is_infrastructure_failure(error: TaskError | None) -> bool:
    """Whether an error comes from a server or the network, and so says nothing about the program's quality."""
    if error is None:
        return False
    if error.code:
        return category_of_name(error.code) in _INFRASTRUCTURE
    if error.type == "MeshTimeout" and not error.traceback:
        return False  # the example's own timeout: the program may be stuck
    return names_model_failure(error.type, error.message) or category_of_name(error.type) in _INFRASTRUCTURE


def budget_error_of(error: TaskError | None) -> BudgetUsedUp | None:
    """Return the budget error behind a row's error, or None if it has another cause."""
    if error is None:
        return None
    if not error.code:
        return budget_error_in(error.message)
    if error.code != BudgetUsedUp.code:
        return None
    return BudgetUsedUp(error.refusal or error.message, run_id=error.run_id)


def budget_error_in_reply(reply: TaskReply) -> BudgetUsedUp | None:
    """Return the budget error that the program or any of its metrics met."""
    errors = [reply.error, *(reply.scores.errors.values() if reply.scores is not None else ())]
    return next(filter(None, map(budget_error_of, errors)), None)
