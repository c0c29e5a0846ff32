"""What came of one run of a program, as workers tell it to their node, and nodes to whoever asked."""

from __future__ import annotations

import msgspec

from meshnode.account import Account


class TaskError(msgspec.Struct, array_like=True, frozen=True):
    """An exception the program or the metric itself raised: its type's name, its text, its traceback without ours.

    It is a result, not a failure to run: it is never retried.
    """

    type: str
    message: str
    traceback: str = ""


class TaskReply(msgspec.Struct, array_like=True, frozen=True):
    """What came of one task.

    prediction: what the program returned, packed by `meshnode.core.serialization`; empty if `error` is set by the
    program.
    score: the named metric's value, finite; None if no metric was named, or if `error` is set.
    error: the program's, or the metric's, own exception.
    seconds: time spent in the program and the metric, without queueing. worker: which worker process ran it.
    version: of the app it had loaded; its node adds it, empty if that is not known. account: what the program did, if
    asked for. in_line: its place among those that waited for a slot of the node when it came; 0: a slot was free. Who
    does not tell says 1.
    """

    prediction: bytes = b""
    score: float | None = None
    error: TaskError | None = None
    seconds: float = 0.0
    worker: str = ""
    version: str = ""
    account: Account | None = None
    in_line: int = 1
