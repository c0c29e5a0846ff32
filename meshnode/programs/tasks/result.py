"""The result of a program run, as sent from worker to node to caller."""

from __future__ import annotations

import msgspec

from meshnode.account import Account
from meshnode.core.tracebacks import describe_exception
from meshnode.errors import RemoteError, to_fault
from meshnode.programs.tasks.observation import Fact


class TaskError(msgspec.Struct, array_like=True, frozen=True):
    """An exception raised by the program or metric, without meshnode's traceback frames.

    code: the code of a `RemoteError`, such as "http_500".
    """

    type: str
    message: str
    traceback: str = ""
    code: str = ""

    @classmethod
    def from_exception(cls, error: BaseException) -> TaskError:
        """Describe an exception, with secrets redacted. Never raises."""
        return cls(*describe_exception(error), to_fault(error).code if type(error) is RemoteError else "")


class Scores(msgspec.Struct, array_like=True, frozen=True):
    """The metrics' results besides the main score.

    values: all scores by name. errors: the errors of secondary metrics, by name.
    """

    values: dict[str, float] = {}
    feedback: str = ""
    errors: dict[str, TaskError] = {}


class Observed(msgspec.Struct, array_like=True, frozen=True):
    """The conditions that a task used.

    truncated: a response hit its token limit. files: the digest of the pushed app, if any.
    """

    facts: tuple[Fact, ...] = ()
    truncated: bool = False
    files: str = ""


class TaskReply(msgspec.Struct, array_like=True, frozen=True):
    """The result of one task.

    prediction: packed; empty if the program raised. score: finite; None without a metric or on error. seconds: time in
    the program and metric, excluding queueing. version: the app version, if known. account: usage and steps, if
    requested. in_line: the queue position on arrival; 0 if a slot was free, 1 if not reported. observed: set if
    the task had options.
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
