"""Decides what a job does about a failed model request. A script would score any error that it sees as 0."""

from __future__ import annotations

from enum import Enum, auto

from meshnode.errors import BudgetUsedUp, InvalidInput, MeshError
from meshnode.models.python_api import exception_for
from meshnode.models.request_types import Answer
from meshnode.models.responses.verdicts import Verdict, verdict_of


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
    error = outcome if isinstance(outcome, MeshError) else exception_for(outcome, outcome.body or b"")
    match verdict := verdict_of(outcome):
        case Verdict.BUDGET:  # used up, or impossible to enforce without a price
            return error if isinstance(error, BudgetUsedUp) else InvalidInput(str(error)), Remedy.STOP
        case Verdict.MISSING if not is_known_model:
            return error, Remedy.DELIVER
        case Verdict.KEY_REJECTED if is_own_key:
            return error, Remedy.DELIVER
        case Verdict.FAILED:
            return error, Remedy.PROBE
    return error, Remedy.WAIT if verdict.is_outage else Remedy.DELIVER
