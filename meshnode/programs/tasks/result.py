"""The result of a program run, as sent from worker to node to caller."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, TypeAlias

import msgspec

from meshnode.account import Account
from meshnode.core.text.redaction import redacted_message
from meshnode.core.tracebacks import describe_exception
from meshnode.errors import BudgetUsedUp, MeshError, to_fault
from meshnode.recovery import Reason

MAX_CAUSES = 20
#: The code of a task that exceeded its timeout with no server to blame.
OWN_TIMEOUT = "task_timeout"

#: Something that a result depends on: its kind, its name and its value as JSON.
Fact: TypeAlias = tuple[str, str, str]


class TaskError(msgspec.Struct, array_like=True, frozen=True):
    """An exception raised by the program or metric, without meshnode's traceback frames.

    code: decides how the error is handled. It is the code of the failed model request behind the exception, such as
        "http_500", or else the exception's own code or type name. Old rows have none.
    refusal: the gateway's message about that request, which the exception may have reworded.
    is_provisional: the run stopped before the error was final, so resuming it tries the row again.
    run_id: that of `BudgetUsedUp`, if this is its code.
    """

    type: str
    message: str
    traceback: str = ""
    code: str = ""
    refusal: str = ""
    is_provisional: bool = False
    run_id: str = ""

    @classmethod
    def from_exception(cls, error: BaseException) -> TaskError:
        """Describe an exception, with secrets redacted. Never raises."""
        kind, message, traceback = describe_exception(error)
        try:
            fault = to_fault(error)
            code = fault.reason if fault.reason in (Reason.BAD_PREDICTION, Reason.NEEDS_LABELS) else fault.code
            code, refusal, run_id = refusal_behind(error) or (code, "", "")
            return cls(kind, message, traceback, code, refusal, run_id=run_id)
        except Exception:  # a user's exception class may raise on any attribute access
            return cls(kind, message, traceback, kind)


def refusal_behind(error: BaseException) -> tuple[str, str, str] | None:
    """Return the code, message and run of a used-up budget or an unknown model among an exception's causes.

    This covers requests that no node can attribute to a task, such as those of a metric in the caller's process.
    """
    cause: BaseException | None = error
    for _ in range(MAX_CAUSES):
        if cause is None:
            break
        if isinstance(cause, BudgetUsedUp):
            return cause.code, redacted_message(cause), cause.run_id
        if isinstance(cause, MeshError) and cause.reason == Reason.NO_SUCH_MODEL:
            return cause.reason, redacted_message(cause), ""
        if getattr(cause, "provider_code", None) == "limit_reached":  # DSPy keeps only this of the gateway's response
            return BudgetUsedUp.code, str(getattr(cause, "message", cause)), ""
        body = getattr(cause, "body", None)  # the vendors' clients keep the error response
        if isinstance(body, dict):
            fields = inner if isinstance(inner := body.get("error"), dict) else body
            if fields.get("reason") == BudgetUsedUp.code:
                return BudgetUsedUp.code, str(fields.get("message")), str(fields.get("run_id", ""))
        cause = cause.__cause__ or cause.__context__
    return None


class Scores(msgspec.Struct, array_like=True, frozen=True):
    """The metrics' results besides the main score.

    values: all scores by name. errors: the errors of secondary metrics, by name.
    """

    values: dict[str, float] = {}
    feedback: str = ""
    errors: dict[str, TaskError] = {}


class BatchScore(msgspec.Struct, array_like=True, frozen=True):
    """The result for one further prediction of a task. The fields are those of `TaskReply`."""

    score: float
    scores: Scores | None
    seconds: float


class Observed(msgspec.Struct, array_like=True, frozen=True):
    """The conditions that a task used.

    truncated: a response hit its token limit. files: the digest of the pushed app, if any.
    cached: a response to the program came from a cache.
    """

    facts: tuple[Fact, ...] = ()
    truncated: bool = False
    files: str = ""
    cached: bool = False


class MetricValues(NamedTuple):
    """An example and its prediction, in every form that a metric may need.

    plain: the example's plain fields as they were given. typed: the library's example, with an object for each value
    that JSON or a cell cannot express. returned: the program's result.
    own: the fields whose objects came with the example. labels: its other labels, with exactly their declared types;
    None if these are unknown. columns: the column of each field whose name has another letter case.
    warnings: about labels, unless the metric takes them as written. typed_warnings: only if it takes them typed.
    uncertain: the fields of a stored prediction that may have had other types than they have now.
    flattened: the fields of a stored example that may have been objects.
    """

    plain: Mapping[str, Any]
    typed: Any
    returned: Any
    own: Sequence[str] = ()
    labels: Mapping[str, Any] | None = None
    columns: Mapping[str, str] = {}
    warnings: Sequence[str] = ()
    typed_warnings: Sequence[str] = ()
    uncertain: Sequence[str] = ()
    flattened: Sequence[str] = ()


class TypedPrediction(dict[str, Any]):
    """The plain fields of a prediction, from a program whose library gives its metrics typed objects."""

    def objects(self, example: Any) -> MetricValues:
        """Return the objects of this prediction and of its example."""
        raise NotImplementedError

    def packed_objects(self, example: Any) -> bytes:
        """Serialize `objects` for `TaskReply.objects`."""
        raise NotImplementedError


class TaskReply(msgspec.Struct, array_like=True, frozen=True):
    """The result of one task.

    prediction: packed; empty if the program raised. score: finite; None without a metric or on error. seconds: time in
    the program and metric, excluding queueing. version: the app version, if known. account: usage and steps, if
    requested. in_line: the queue position on arrival; 0 if a slot was free, 1 if not reported. observed: set if
    the task had options. waited_s: the part of `seconds` in which its model requests waited for a limit or a slot.
    has_timed_out: `error` is the task's timeout, which is raised instead if nothing else is known.
    warnings: how the run differs from plain Python. is_paid: its model requests cost money.
    batch: for the first pairs of `TaskOptions.batch`, as many as it had time for; None where a metric raised.
    objects: the typed example and prediction for a metric in the caller, if requested; see `ProgramAdapter.restorer`.
    caught: one of its model requests failed through no fault of the program, which may have hidden that.
    predicted_at: the Unix time at which the program returned, on its host.
    """

    prediction: bytes = b""
    score: float | None = None
    error: TaskError | None = None
    seconds: float = 0.0
    worker: str = ""
    version: str = ""
    account: Account | None = None
    in_line: int = 1
    scores: Scores | None = None
    observed: Observed | None = None
    waited_s: float = 0.0
    has_timed_out: bool = False
    warnings: tuple[str, ...] = ()
    is_paid: bool = False
    batch: tuple[BatchScore | None, ...] = ()
    objects: bytes = b""
    caught: TaskError | None = None
    predicted_at: float = 0.0
