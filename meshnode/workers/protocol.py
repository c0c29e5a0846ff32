"""What a pool is asked, what it answers, and the messages between pool and worker.

Messages travel as a MessagePack array of all that one loop tick had to say, each an array that starts with its kind.
Pool and worker are of one version, so nothing here is kept compatible. `job` is the pool's number for one task or one
tool call; `call` is the worker's number for a tool call it makes.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeAlias

import msgspec

from channels.text import kind_of, with_readable_text
from meshnode.core.text.redaction import redacted_message
from meshnode.programs.roles import Group
from meshnode.programs.tasks.result import TaskError, TaskReply
from meshnode.usage import Use

MAX_ATTEMPTS = 3


class Task(msgspec.Struct, array_like=True, frozen=True, kw_only=True):
    """One run of a program.

    program: its name in the app. state: the program's state as JSON, None for as built. inputs: a mapping, packed by
    `meshnode.core.serialization`. metric: the name of a metric to score with, if any. example: what the metric compares
    with, packed; None: the inputs. timeout_s: how long the program may run, from its start in the worker.
    attempt: 1 for the first try anywhere. id: the caller's own, for logs.
    caller, session: who asks, and in which session; told to the program. variables: what is registered in that session,
    packed; newer than what the node pushed. depth: how many tool calls led here. trace: what its log lines say of the
    operation. accounted: whether the result is to tell what the program did. mark: the pool's own, for what the run
    asks of models (`meshnode.programs.tasks.abandoned`).
    """

    program: str
    inputs: bytes
    id: str = ""
    state: bytes | None = None
    metric: str | None = None
    example: bytes | None = None
    timeout_s: float = 120.0
    attempt: int = 1
    caller: str = ""
    session: str = ""
    variables: bytes | None = None
    depth: int = 0
    trace: dict[str, str] | None = None
    accounted: bool = False
    mark: str = ""


# To a worker.


class Begin(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """Load the app at `location` with `path` as sys.path, and run up to `threads` tasks at once as worker `name`.

    secrets: the node's, which the worker redacts in its errors and its output.
    """

    name: str
    location: str
    path: list[str]
    threads: int
    secrets: list[str] = []


class Run(msgspec.Struct, array_like=True, frozen=True, tag=2):
    """Run a task."""

    job: int
    task: Task


class RunTool(msgspec.Struct, array_like=True, frozen=True, tag=3):
    """Call one of the app's tools with packed arguments, a mapping. depth: how many such calls led here, with it."""

    job: int
    name: str
    args: bytes
    timeout_s: float
    depth: int = 1


class Cancel(msgspec.Struct, array_like=True, frozen=True, tag=4):
    """Nobody waits for this job any more."""

    job: int


class Ping(msgspec.Struct, array_like=True, frozen=True, tag=5):
    """Are you there?"""


class Variables(msgspec.Struct, array_like=True, frozen=True, tag=6):
    """All variables as they are now, a packed mapping; runs that start later see them."""

    values: bytes


class ToolAnswer(msgspec.Struct, array_like=True, frozen=True, tag=7):
    """The outcome of a tool call that a program made: a packed value, or the code and text of an error."""

    call: int
    value: bytes
    code: str = ""
    message: str = ""


class Stop(msgspec.Struct, array_like=True, frozen=True, tag=8):
    """Exit now."""


# From a worker.


class Hello(msgspec.Struct, array_like=True, frozen=True, tag=20):
    """A worker process is up and waits for `Begin`."""

    pid: int


class Ready(msgspec.Struct, array_like=True, frozen=True, tag=21):
    """The app is loaded; this is what it declares, and what tells its version from others, if that is known."""

    programs: list[str]
    tools: list[str]
    version: str = ""
    ecosystems: list[Group] = []


class Failed(msgspec.Struct, array_like=True, frozen=True, tag=22):
    """The app could not be loaded; the worker exits."""

    message: str


class Done(msgspec.Struct, array_like=True, frozen=True, tag=23):
    """A job came to its end and holds its slot no longer. For a tool the prediction is the tool's value."""

    job: int
    result: TaskReply


class Declined(msgspec.Struct, array_like=True, frozen=True, tag=24):
    """A job could not be run; `code` is a MeshError's. It holds its slot no longer."""

    job: int
    code: str
    message: str


class TimedOut(msgspec.Struct, array_like=True, frozen=True, tag=25):
    """A job took longer than it may; `code` is a MeshError's. It still holds its slot: `Done` or `Stuck` follows."""

    job: int
    code: str
    message: str


class Built(msgspec.Struct, array_like=True, frozen=True, tag=30):
    """The program that a job waited for is built: from now on its time is that of the run."""

    job: int


class Stuck(msgspec.Struct, array_like=True, frozen=True, tag=26):
    """A job that timed out can't be stopped: this worker should be replaced."""

    job: int


class Pong(msgspec.Struct, array_like=True, frozen=True, tag=27):
    """I am."""


class ToolCall(msgspec.Struct, array_like=True, frozen=True, tag=28):
    """The program of `job` calls a tool of its session's owner with packed arguments, a mapping."""

    call: int
    job: int
    name: str
    args: bytes


class Asked(msgspec.Struct, array_like=True, frozen=True, tag=29):
    """What programs asked of models since this was told last."""

    uses: list[Use]


ToWorker: TypeAlias = Begin | Run | RunTool | Cancel | Ping | Variables | ToolAnswer | Stop
FromWorker: TypeAlias = Hello | Ready | Failed | Built | Done | Declined | TimedOut | Stuck | Pong | ToolCall | Asked

_encode = msgspec.msgpack.Encoder().encode
decode_to_worker = msgspec.msgpack.Decoder(list[ToWorker]).decode
decode_from_worker = msgspec.msgpack.Decoder(list[FromWorker]).decode


def encode(messages: Sequence[ToWorker | FromWorker]) -> bytes:
    """All of one tick. One that can't be encoded as it is keeps none of the others: see `_sendable`."""
    try:
        return _encode(messages)
    except Exception:
        return _encode([sendable for message in messages if (sendable := _sendable(message)) is not None])


def _sendable(message: ToWorker | FromWorker) -> ToWorker | FromWorker | None:
    """The message with text that UTF-8 can carry; else what ends its job; None for what nobody waits for."""
    try:
        readable = with_readable_text(message)
        _encode(readable)
        return readable
    except Exception as error:
        if isinstance(message, Done | Declined):
            told = TaskError(kind_of(error), f"the outcome of this run can't be sent: {redacted_message(error)}")
            return Done(message.job, TaskReply(error=told))
        return None
