"""Classifies the error of a row by its code, and describes an outage."""

from __future__ import annotations

from msgspec.structs import replace

from meshnode.core.legacy_errors import budget_error_in, names_model_failure
from meshnode.errors import BudgetUsedUp, MeshError
from meshnode.programs.tasks.result import TaskError, TaskReply
from meshnode.recovery import Category, Reason, Retry, category_of_name

OUTAGE_WAIT_S = 60.0  # of an attached evaluation
SEARCH_OUTAGE_WAIT_S = 900.0  # of an attached search, which is often left alone
FIRST_DELAY_S = 0.5  # before a failed example runs again
MAX_DELAY_S = 5.0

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


def category_of_error(error: TaskError) -> Category:
    """Return the category of an error's code, or of its type if an old row has none."""
    return category_of_name(error.code or error.type)


def may_pass(error: TaskError) -> bool:
    """Whether waiting may help. Before any success, a rejected key or an unreachable server is likely a setting."""
    return category_of_error(error).retry is Retry.LATER


def summarize(error: TaskError) -> str:
    """Return an error in one short line, without the details that change from one attempt to the next."""
    message = " ".join(error.message.split()).partition("; tried for ")[0].partition("; it is asked again in ")[0]
    return f"{error.type}: {message[:200]}{'…' if len(message) > 200 else ''}"


def outage_error(error: TaskError, what: str = "a server or the network keeps failing") -> MeshError:
    """Return the error that ends a run instead of scoring an infrastructure failure."""
    cause = summarize(replace(error, message=error.refusal or error.message))
    return MeshError(f"no score, because {what} ({cause}); fix that, and continue", reason=Reason.OUTAGE)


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
