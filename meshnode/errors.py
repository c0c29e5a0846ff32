"""The exception hierarchy.

    MeshError
    ├── ConfigError          a setting or argument is invalid; nothing was started
    ├── AppError             the app failed to load, or lacks a requested item
    ├── JoinError            no seed accepted the join
    ├── Unreachable          the peer is unknown, or its link is down; nothing was delivered
    ├── Overloaded           a limit was reached; retry after `retry_after_s`
    ├── BudgetUsedUp         the model budget is exhausted
    ├── MeshTimeout          no response in time (also a TimeoutError)
    ├── UnknownMethod        the peer has no such handler, program, tool or metric
    ├── InvalidInput         a value failed validation
    ├── TooLarge             a value exceeds a limit and was not sent
    ├── RemoteError          user code on the peer raised an exception
    ├── WorkerCrashed        user code crashed its worker process too often
    ├── NoLeader             no leader within the deadline; retry
    ├── OutcomeUnknown       a write may or may not have happened
    ├── StorageError         the disk or run store cannot be read or written
    │   └── DirectoryInUse   another process is using the data directory
    └── Closed               the node is stopping or stopped

Each message is one line that states the problem and the remedy. Programs can use `error.category`, `error.severity` and
`error.helps`; see docs/errors.md.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from channels.text import kind_of, message_of, readable
from meshnode.recovery import Category, RetryCondition, Severity, category_of

if TYPE_CHECKING:
    from channels.errors import Fault


class MeshError(Exception):
    """The base class of meshnode's errors. `reason` is a `meshnode.recovery.Reason`, or empty."""

    code = "mesh_error"
    reason = ""

    def __init__(self, message: str, *, retry_after_s: float = 0.0, reason: str = "") -> None:
        super().__init__(message)
        self.retry_after_s = retry_after_s
        if reason:
            self.reason = str(reason)

    @property
    def category(self) -> Category:
        """The error's category, such as "busy", "unreached" or "request"; see `meshnode.recovery`."""
        return category_of(self)

    @property
    def severity(self) -> Severity:
        """The severity: "info", "warning", "error" or "critical"."""
        return self.category.severity

    @property
    def helps(self) -> RetryCondition:
        """The retry advice: "at once", "later", "elsewhere", "a person" or "never"."""
        return self.category.helps


class ConfigError(MeshError):
    """A setting or an argument is wrong; nothing was started."""

    code = "config_error"


class AppError(MeshError):
    """The app failed to load, or lacks a requested item."""

    code = "app_error"


class JoinError(MeshError):
    """No seed accepted the join."""

    code = "join_error"


class Unreachable(MeshError):
    """The peer is unknown here, or its link is down: nothing was delivered, another peer may be tried."""

    code = "unreachable"


class Overloaded(MeshError):
    """A limit was reached. It is safe to retry after `retry_after_s` seconds, or on another node."""

    code = "overloaded"


class BudgetUsedUp(MeshError):
    """The model budget is exhausted and must be raised."""

    code = "budget_used_up"


class MeshTimeout(MeshError, TimeoutError):
    """No response arrived in time. The peer may have handled the request."""

    code = "deadline_exceeded"


class UnknownMethod(MeshError):
    """The peer has no handler, program, tool or metric by that name."""

    code = "unknown_command"


class InvalidInput(MeshError):
    """A value failed validation. The message names the value and the rule."""

    code = "malformed"


class TooLarge(MeshError):
    """A value exceeds a limit and was not sent."""

    code = "too_large"


class WorkerCrashed(MeshError):
    """User code crashed its worker process too often."""

    code = "worker_crashed"


class NoLeader(MeshError):
    """There is no leader to write through within the deadline; safe to retry."""

    code = "no_leader"


class OutcomeUnknown(MeshError):
    """A write may or may not have happened; read before writing again."""

    code = "outcome_unknown"


class StorageError(MeshError):
    """The disk or the run store cannot be read or written."""

    code = "storage_error"


class DirectoryInUse(StorageError):
    """Another process is using this data directory."""

    code = "directory_in_use"


class Closed(MeshError):
    """The node is stopping or stopped."""

    code = "closed"


class RemoteError(MeshError):
    """User code on the peer raised an exception. `code` is the exception's type name."""

    code = "remote_error"

    def __init__(
        self, message: str, *, code: str = "remote_error", retry_after_s: float = 0.0, reason: str = ""
    ) -> None:
        super().__init__(message, retry_after_s=retry_after_s, reason=reason)
        self.code = code


_BY_CODE: dict[str, type[MeshError]] = {
    error.code: error
    for error in (
        ConfigError,
        AppError,
        JoinError,
        Unreachable,
        Overloaded,
        BudgetUsedUp,
        MeshTimeout,
        UnknownMethod,
        InvalidInput,
        TooLarge,
        WorkerCrashed,
        NoLeader,
        OutcomeUnknown,
        Closed,
    )
}


def from_fault(fault: Fault) -> MeshError:
    """Convert a wire fault to an exception. An unknown code becomes `RemoteError`."""
    return error_of(fault.code, fault.message, fault.retry_after_s, fault.reason)


def error_of(code: str, message: str, retry_after_s: float = 0.0, reason: str = "") -> MeshError:
    """Build the exception for an error code. An unknown code becomes `RemoteError`."""
    error = _BY_CODE.get(code)
    if error is None:
        return RemoteError(message, code=code, retry_after_s=retry_after_s, reason=reason)
    return error(message, retry_after_s=retry_after_s, reason=reason)


def to_fault(error: BaseException) -> Fault:
    """Convert an exception to a wire fault, with a MeshError's code or any other exception's type name."""
    from channels.errors import Fault  # imports msgspec, a tenth of a command's run time

    kind = kind_of(error)
    if isinstance(error, MeshError):
        # User subclasses may not set these attributes.
        code, wait_s = getattr(error, "code", None), getattr(error, "retry_after_s", None)
        return Fault(
            readable(code) if isinstance(code, str) else kind,
            message_of(error),
            float(wait_s) if isinstance(wait_s, int | float) else 0.0,
            readable(error.reason) if isinstance(error.reason, str) else "",
        )
    return Fault(kind, message_of(error) or kind)
