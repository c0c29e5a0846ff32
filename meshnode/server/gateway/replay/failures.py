"""Decides what a job does about a failed model request. A script would score any error that it sees as 0."""

from __future__ import annotations

from enum import Enum, auto

from meshnode.errors import BudgetUsedUp, InvalidInput, MeshError, Overloaded, UnknownMethod
from meshnode.models.python_api import exception_for
from meshnode.models.request_types import Answer
from meshnode.models.upstream_errors import error_of, is_auth_error, is_busy, is_retryable
from meshnode.recovery import Category


class Remedy(Enum):
    """The handling of a failure."""

    DELIVER = auto()  # the request is at fault, and the script gets the error
    WAIT = auto()  # an outage, in which requests are free
    PROBE = auto()  # a server error, which may be an outage or caused by this request
    STOP = auto()  # the job cannot continue until somebody changes its budget or a price


def diagnose(outcome: Answer | MeshError, *, is_known_model: bool, is_own_key: bool) -> tuple[MeshError, Remedy]:
    """Classify an error or an error response.

    is_known_model: the model has been available to this job. is_own_key: the job supplied the provider key, so
    nobody can replace it.
    """
    if isinstance(outcome, MeshError):
        return outcome, _remedy_for(outcome, is_known_model)
    body, status = outcome.body or b"", outcome.status
    error, details = exception_for(outcome, body), error_of(body)
    if isinstance(error, BudgetUsedUp):
        return error, Remedy.STOP
    if status == 402 and details.get("code") == "limit_reached":
        return InvalidInput(str(details.get("message"))), Remedy.STOP
    if is_auth_error(status):
        return error, Remedy.DELIVER if is_own_key else Remedy.WAIT
    if status == 429 and str(details.get("message")).lower().startswith("request too large"):
        return error, Remedy.DELIVER
    # Anthropic reports an empty account as an invalid request.
    if status == 402 or is_busy(status) or "credit balance is too low" in str(details.get("message")):
        return error, Remedy.WAIT
    return error, Remedy.PROBE if status >= 500 or is_retryable(status) else Remedy.DELIVER


def _remedy_for(error: MeshError, is_known_model: bool) -> Remedy:
    if isinstance(error, BudgetUsedUp):
        return Remedy.STOP
    if isinstance(error, UnknownMethod):
        return Remedy.WAIT if is_known_model else Remedy.DELIVER
    if isinstance(error, Overloaded) or error.category in (Category.UNREACHED, Category.STOPPING, Category.BUSY):
        return Remedy.WAIT
    return Remedy.DELIVER if error.category is Category.REQUEST else Remedy.PROBE
