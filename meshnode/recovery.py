"""Classifies errors for retries, circuit breakers, logs, metrics and documentation.

An exception's category follows its meaning rather than its base class:

    category     cause                                                      helps        severity
    PROGRAM      the program or its input; also any unlisted error          NEVER        WARNING
    REQUEST      the request is invalid: too long, malformed                NEVER        WARNING
    SETTING      the configuration is wrong or forbids the operation        PERSON       ERROR
    ACCESS       this host's key or account is rejected                     ELSEWHERE    ERROR
    ABSENT       this host lacks a model, package, file or other setup      ELSEWHERE    ERROR
    UNREACHED    this host cannot reach the server; nothing was done        ELSEWHERE    WARNING
    STOPPING     the server is shutting down; nothing was done              ELSEWHERE    INFO
    BUSY         the server is overloaded                                   LATER        INFO
    FAILED       the server failed or timed out                             LATER        WARNING
    LOCKED       lock contention between local processes                    AT_ONCE      INFO
    UNSURE       the outcome is unknown; check before retrying              NEVER        WARNING
    DISK         local storage cannot be read or written                    PERSON       CRITICAL

ELSEWHERE means that another host may succeed, unless it uses the same endpoint and key. LATER means retry with backoff.
NEVER means that the error is final.

`OURS` lists the project's user-visible errors, as shown in docs/errors.md. `_THIRD_PARTY` lists those of libraries.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import NamedTuple


class RetryCondition(enum.StrEnum):
    """The condition under which a retry can succeed."""

    NEVER = "never"
    AT_ONCE = "at once"
    LATER = "later"
    ELSEWHERE = "elsewhere"
    PERSON = "a person"


class Severity(enum.StrEnum):
    """An error's severity, named like the log levels.

    INFO: routine in a busy mesh. WARNING: one operation failed. ERROR: similar operations will fail until someone
    intervenes. CRITICAL: the node cannot continue, or data is at risk.
    """

    INFO = "info"
    WARNING = "warning"
    ERROR = "error"
    CRITICAL = "critical"


class Category(enum.StrEnum):
    """An error category; see the table in the module docstring."""

    PROGRAM = "program"
    REQUEST = "request"
    SETTING = "setting"
    ACCESS = "access"
    ABSENT = "absent"
    UNREACHED = "unreached"
    STOPPING = "stopping"
    BUSY = "busy"
    FAILED = "failed"
    LOCKED = "locked"
    UNSURE = "unsure"
    DISK = "disk"

    @property
    def helps(self) -> RetryCondition:
        """The retry advice for this category."""
        return _POLICIES[self][0]

    @property
    def severity(self) -> Severity:
        """The severity of this category."""
        return _POLICIES[self][1]


_POLICIES: Mapping[Category, tuple[RetryCondition, Severity]] = {
    Category.PROGRAM: (RetryCondition.NEVER, Severity.WARNING),
    Category.REQUEST: (RetryCondition.NEVER, Severity.WARNING),
    Category.SETTING: (RetryCondition.PERSON, Severity.ERROR),
    Category.ACCESS: (RetryCondition.ELSEWHERE, Severity.ERROR),
    Category.ABSENT: (RetryCondition.ELSEWHERE, Severity.ERROR),
    Category.UNREACHED: (RetryCondition.ELSEWHERE, Severity.WARNING),
    Category.STOPPING: (RetryCondition.ELSEWHERE, Severity.INFO),
    Category.BUSY: (RetryCondition.LATER, Severity.INFO),
    Category.FAILED: (RetryCondition.LATER, Severity.WARNING),
    Category.LOCKED: (RetryCondition.AT_ONCE, Severity.INFO),
    Category.UNSURE: (RetryCondition.NEVER, Severity.WARNING),
    Category.DISK: (RetryCondition.PERSON, Severity.CRITICAL),
}


class Reason(enum.StrEnum):
    """The cause of an error, where callers need more than its code. Earlier releases know only the code."""

    BAD_INPUTS = "bad_inputs"  # the program was built, and its inputs are not a mapping
    BAD_PREDICTION = "bad_prediction"  # the program ran, and its result cannot be serialized
    BAD_STATE = "bad_state"
    BUILD_FAILED = "build_failed"
    NEEDS_UPGRADE = "needs_upgrade"  # a replica's release does not know the command
    NO_LOCAL_NODE = "no_local_node"
    NO_SUCH_MODEL = "no_such_model"
    NOT_REPEATABLE = "not_repeatable"  # the program accepts no probes
    READ_KEY_ACCEPTED = "read_key_accepted"  # a personal key with read access would do instead of the node token
    TAKES_NO_STATE = "takes_no_state"


class ErrorInfo(NamedTuple):
    """The description of one error type.

    code: its code on the wire and in HTTP responses; empty if it is never sent. status: its HTTP status (RFC 9110 §15).
    """

    category: Category
    happened: str
    what_to_do: str
    code: str = ""
    status: int = 502


_C = Category
#: Keyed by class name. Classes that share a name have the same meaning.
OURS: Mapping[str, ErrorInfo] = {
    # Errors of the public API.
    "MeshError": ErrorInfo(_C.PROGRAM, "An unclassified error.", "Read the message.", "mesh_error", 500),
    "ConfigError": ErrorInfo(
        _C.SETTING,
        "A setting or an argument is wrong.",
        "Correct the setting named in the message.",
        "config_error",
        400,
    ),
    "AppError": ErrorInfo(
        _C.ABSENT,
        "The app failed to load, or lacks a requested item.",
        "Fix the app, then run `meshnode reload --all`.",
        "app_error",
        409,
    ),
    "JoinError": ErrorInfo(
        _C.SETTING,
        "No seed accepted this node.",
        "Check the seeds' addresses, the mesh key and the firewall: `meshnode doctor`.",
        "join_error",
        503,
    ),
    "Unreachable": ErrorInfo(
        _C.UNREACHED,
        "The peer is unknown here, or its link is down. Nothing was delivered.",
        "Try another node; `meshnode members` lists the live ones.",
        "unreachable",
    ),
    "Overloaded": ErrorInfo(
        _C.BUSY,
        "A limit was reached, and the request was rejected.",
        "Try again after `retry_after_s` seconds, or add nodes.",
        "overloaded",
        429,
    ),
    "BudgetUsedUp": ErrorInfo(
        _C.SETTING,
        "The model budget is exhausted.",
        "Raise it with `meshnode models limit`, or wait for a daily or monthly budget to reset.",
        "budget_used_up",
        402,
    ),
    "MeshTimeout": ErrorInfo(
        _C.FAILED,
        "No response arrived in time. The peer may have handled the request.",
        "Retry if the operation is idempotent, or raise the timeout.",
        "deadline_exceeded",
        504,
    ),
    "UnknownMethod": ErrorInfo(
        _C.ABSENT,
        "The peer has no handler, program, tool, metric or model of that name.",
        "Check the name with `meshnode programs`, `tools` or `models`.",
        "unknown_command",
        404,
    ),
    "InvalidInput": ErrorInfo(
        _C.REQUEST,
        "A value failed validation.",
        "Change the value; the message names it and the rule.",
        "malformed",
        400,
    ),
    "TooLarge": ErrorInfo(
        _C.REQUEST, "A value exceeds a limit, and was not sent.", "Send a smaller value, or split it.", "too_large", 413
    ),
    "RemoteError": ErrorInfo(
        _C.PROGRAM,
        "User code on the peer raised an exception. `code` is its type name.",
        "Read the message; the peer's log has the traceback.",
        "remote_error",
    ),
    "StepFailed": ErrorInfo(
        _C.PROGRAM,
        "A step of a pipeline raised, and the pipeline ended.",
        "See `__cause__` for the reason, and `result` for the steps that were done.",
        "step_failed",
    ),
    "WorkerCrashed": ErrorInfo(
        _C.PROGRAM,
        "User code crashed its worker process too often.",
        "Look for the crash in the node's log: memory, native code, `os._exit`.",
        "worker_crashed",
    ),
    "NoWorker": ErrorInfo(
        _C.ABSENT,
        "This node's workers keep crashing.",
        "Fix the app and reload it; `meshnode health` shows the cause.",
    ),
    "NoLeader": ErrorInfo(
        _C.BUSY,
        "No leader was elected in time, so nothing was written.",
        "Retry. If it persists, most voters are down: see `meshnode status`.",
        "no_leader",
        503,
    ),
    "OutcomeUnknown": ErrorInfo(
        _C.UNSURE,
        "A write may or may not have happened.",
        "Read the value before you write again.",
        "outcome_unknown",
        504,
    ),
    "Closed": ErrorInfo(_C.STOPPING, "The node is stopping or stopped.", "Try another node.", "closed", 503),
    "Missing": ErrorInfo(
        _C.ABSENT,
        "The installed DSPy lacks a required API.",
        "Install the version that the message names.",
    ),
    # Storage errors.
    "StorageError": ErrorInfo(
        _C.DISK, "A store can't be read or written.", "The message names the store and the reason.", "storage_error"
    ),
    "DirectoryUnusable": ErrorInfo(
        _C.DISK,
        "The data directory can't be created, read or written.",
        "Check its owner, its permissions and the disk.",
        "directory_unusable",
    ),
    "DirectoryInUse": ErrorInfo(
        _C.SETTING,
        "Another process is using this data directory.",
        "Stop that process, or give this node a directory of its own.",
        "directory_in_use",
    ),
    "ForeignDirectory": ErrorInfo(
        _C.SETTING,
        "The data directory belongs to another mesh or another node.",
        "Use the correct directory, or a new one.",
        "foreign_directory",
    ),
    "LogDamaged": ErrorInfo(
        _C.DISK,
        "The log is corrupt or truncated.",
        "Restore the file, or accept the loss: `meshnode raft repair`.",
        "log_damaged",
    ),
    "SnapshotDamaged": ErrorInfo(
        _C.DISK,
        "A snapshot is corrupt or truncated.",
        "Restore the file; with other voters alive, an empty directory will do.",
        "snapshot_damaged",
    ),
    "WriteFailed": ErrorInfo(
        _C.DISK, "A write to disk failed.", "Check the disk, then start the node again.", "write_failed"
    ),
    "StorageFull": ErrorInfo(
        _C.DISK, "The disk is full, or a quota was reached.", "Free disk space, then restart the node.", "storage_full"
    ),
    # Errors of the channels and consensus packages, when used directly.
    "ChannelError": ErrorInfo(_C.PROGRAM, "An unclassified channel error.", "Read the message."),
    "DeadlineExceeded": ErrorInfo(
        _C.FAILED,
        "No response arrived in time. The peer may have handled the request.",
        "Retry if the operation is idempotent, or raise the timeout.",
    ),
    "AddressInUse": ErrorInfo(
        _C.SETTING, "Another process is using the port.", "Stop that process, or choose another port: `--port 0`."
    ),
    "Refused": ErrorInfo(_C.REQUEST, "The peer rejected the request without acting on it.", "The message says why."),
    "CredentialError": ErrorInfo(
        _C.REQUEST, "The credential is invalid or insufficient.", "Use a valid API key or node token."
    ),
    "UnknownCommand": ErrorInfo(_C.ABSENT, "The peer has no handler of that name.", "Check the name."),
    "Malformed": ErrorInfo(
        _C.REQUEST, "The peer could not decode what was sent.", "Run the same version on both sides."
    ),
    "ConsensusError": ErrorInfo(_C.PROGRAM, "Another consensus error occurred.", "Read the message."),
    "NotLeader": ErrorInfo(_C.BUSY, "This node is not the leader.", "Retry on `leader`, or wait for an election."),
    "TransferUnderWay": ErrorInfo(_C.BUSY, "Leadership is being handed over.", "Try again in a moment."),
    "Backlogged": ErrorInfo(_C.BUSY, "Too many proposals are uncommitted.", "Try again later."),
    "EntryTooLarge": ErrorInfo(_C.REQUEST, "A command is above the limit.", "Split the write into smaller ones."),
    "EntryTooDeep": ErrorInfo(_C.REQUEST, "A command nests too deep.", "Flatten the value."),
    "ChangeRefused": ErrorInfo(
        _C.SETTING, "A change of voters is not allowed now.", "The message names the unmet condition."
    ),
    "RefusedByRule": ErrorInfo(_C.REQUEST, "A value breaks its variable's rule.", "The message names the rule."),
    "SnapshotRefused": ErrorInfo(
        _C.ABSENT, "A snapshot comes from a newer release.", "Upgrade this node: `meshnode members` shows releases."
    ),
    "ProtocolViolation": ErrorInfo(
        _C.PROGRAM, "A peer violated the protocol.", "Run the same version of meshnode on all nodes."
    ),
}

#: Exception class names from DSPy, OpenAI, Anthropic, LiteLLM, HTTP clients and Python, followed by the codes that our
#: model clients use for server failures.
_THIRD_PARTY: Mapping[str, Category] = {
    name: category
    for category, names in {
        Category.REQUEST: (
            "LMInvalidRequestError ContextWindowExceededError LMUnsupportedFeatureError LMCollectionLimitError "
            "BadRequestError UnprocessableEntityError ContentPolicyViolationError UnsupportedParamsError"
        ),
        Category.ACCESS: "LMAuthError LMBillingError AuthenticationError PermissionDeniedError BudgetExceededError",
        Category.ABSENT: (
            "LMUnsupportedModelError LMNotConfiguredError LMConfigurationError NotFoundError "
            "ModuleNotFoundError FileNotFoundError"
        ),
        Category.UNREACHED: (
            "LMTransportError APIConnectionError ConnectError ConnectTimeout ConnectionRefusedError no_such_model"
        ),
        Category.BUSY: "LMRateLimitError RateLimitError OverloadedError",
        Category.FAILED: (
            "LMServerError LMTimeoutError InternalServerError ServiceUnavailableError BadGatewayError APITimeoutError "
            "bad_answer broken_off model_stalled"
        ),
        Category.LOCKED: "LMLockTimeoutError",
    }.items()
    for name in names.split()
}

_BY_CODE: Mapping[str, ErrorInfo] = {known.code: known for known in OURS.values() if known.code}
_BY_NAME: Mapping[str, Category] = {
    **{name: known.category for table in (_BY_CODE, OURS) for name, known in table.items()},
    **_THIRD_PARTY,
}


def category_of(error: BaseException) -> Category:
    """Return the category of an exception's type or nearest known base class.

    A RemoteError has the category of the original exception.
    """
    for kind in type(error).__mro__:
        if (name := kind.__name__) in _BY_NAME:
            return category_of_name(getattr(error, "code", name)) if name == "RemoteError" else _BY_NAME[name]
    return Category.PROGRAM


def category_of_name(name: str) -> Category:
    """Return the category for an exception class name or an error code."""
    if name.startswith("http_") and name[5:].isdecimal():
        return category_of_status(int(name[5:]))
    return _BY_NAME.get(name, Category.PROGRAM)


def category_of_status(status: int) -> Category:
    """Return the category for an HTTP status (RFC 9110 §15.5, §15.6; RFC 6585 §4)."""
    match status:
        case 401 | 402 | 403:
            return Category.ACCESS
        case 404 | 410:
            return Category.ABSENT
        case 429 | 503 | 529:  # 529 is Anthropic's "overloaded"
            return Category.BUSY
        case 408 | 409 | 425:
            return Category.FAILED
        case 501 | 505:  # permanently unsupported
            return Category.REQUEST
        case _ if status >= 500:
            return Category.FAILED
        case _ if status >= 400:
            return Category.REQUEST
    return Category.PROGRAM


def status_of(code: str) -> int:
    """Return the HTTP status for an error code, or 502 for an unknown code."""
    known = _BY_CODE.get(code)
    return 502 if known is None else known.status


# The names in earlier releases.
Helps = RetryCondition
Known = ErrorInfo
