"""Tasks, and the messages between pool and worker.

Each frame is a MessagePack array of one loop tick's messages. Both ends run the same release, so the format may change
freely. `job` is the pool's id for a task or tool call; `call` is the worker's id for a tool call it makes.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeAlias

import msgspec

from channels.errors import Fault
from channels.text import kind_of, with_readable_text
from meshnode.core.task_context import NO_OWNER, Owner
from meshnode.core.text.redaction import redacted_message
from meshnode.programs.roles import Group
from meshnode.programs.tasks.observation import TaskOptions
from meshnode.programs.tasks.result import TaskError, TaskReply
from meshnode.programs.tasks.timeouts import ProgramTimeouts
from meshnode.usage import Use

MAX_ATTEMPTS = 3
#: Internal environment variable with the digest of the pushed files that a worker runs from.
FILES_VARIABLE = "_MESHNODE_APP_FILES"
#: The name of a `RunTool` that compares a script's snapshot with the worker. No tool of an app can have it.
COMPARE_WITH_SCRIPT = "(compare with the script)"


class Task(msgspec.Struct, array_like=True, frozen=True, kw_only=True):
    """One run of a program.

    state: JSON, or None for the builder's defaults. inputs: a packed mapping. example: the packed reference for
    `metric`; defaults to the inputs. timeout_s: measured from the start in the worker. attempt: counted mesh-wide from
    1. id: the caller's id, for logs. variables: packed session variables, which override pushed ones. depth: tool call
    nesting.
    trace: log context. accounted: report usage and steps. mark: tags the run's model requests
    (`meshnode.programs.tasks.abandoned`). user: who pays for them. snapshots: see `RunCode`.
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
    user: str = ""
    options: TaskOptions | None = None
    snapshots: bytes = b""


# To a worker.


class Begin(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """Load the app at `location` with `path` as sys.path, and run up to `threads` tasks concurrently as worker `name`.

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
    """Call a tool with packed arguments. depth: tool call nesting, including this call."""

    job: int
    name: str
    args: bytes
    timeout_s: float
    depth: int = 1
    owner: Owner = NO_OWNER


class Cancel(msgspec.Struct, array_like=True, frozen=True, tag=4):
    """Cancel a job."""

    job: int


class Ping(msgspec.Struct, array_like=True, frozen=True, tag=5):
    """Liveness probe."""


class Variables(msgspec.Struct, array_like=True, frozen=True, tag=6):
    """The current values of all variables, as a serialized mapping. Runs that start later see them."""

    values: bytes


class ToolResult(msgspec.Struct, array_like=True, frozen=True, tag=7):
    """The outcome of a tool call that a program made: a packed value, or the code and text of an error."""

    call: int
    value: bytes
    code: str = ""
    message: str = ""


class Stop(msgspec.Struct, array_like=True, frozen=True, tag=8):
    """Tells the worker to exit immediately."""


class Extend(msgspec.Struct, array_like=True, frozen=True, tag=9):
    """Add time to a job's timeout, because its model requests waited for capacity."""

    job: int
    seconds: float


# From a worker.


class Hello(msgspec.Struct, array_like=True, frozen=True, tag=20):
    """A worker process is up and waits for `Begin`."""

    pid: int


class Ready(msgspec.Struct, array_like=True, frozen=True, tag=21):
    """The app is loaded. Carries its declarations and its version, if known."""

    programs: list[str]
    tools: list[str]
    version: str = ""
    ecosystems: list[Group] = []
    time_limits: dict[str, ProgramTimeouts] = {}


class Failed(msgspec.Struct, array_like=True, frozen=True, tag=22):
    """The app could not be loaded; the worker exits."""

    message: str


class Done(msgspec.Struct, array_like=True, frozen=True, tag=23):
    """A job finished and freed its slot. For a tool, the prediction is its return value."""

    job: int
    result: TaskReply


class Declined(msgspec.Struct, array_like=True, frozen=True, tag=24):
    """A job could not be run, and its slot is free."""

    job: int
    fault: Fault


class TimedOut(msgspec.Struct, array_like=True, frozen=True, tag=25):
    """A job timed out. It keeps its slot until `Done` or `Stuck` follows.

    prediction: the packed prediction, if the timeout came while scoring it.
    """

    job: int
    fault: Fault
    prediction: bytes = b""


class Built(msgspec.Struct, array_like=True, frozen=True, tag=30):
    """Reports that a job's program is built, so its run timeout starts now."""

    job: int


class Stuck(msgspec.Struct, array_like=True, frozen=True, tag=26):
    """Reports that a timed-out job cannot be stopped, so this worker should be replaced."""

    job: int


class Pong(msgspec.Struct, array_like=True, frozen=True, tag=27):
    """Response to `Ping`."""


class ToolCall(msgspec.Struct, array_like=True, frozen=True, tag=28):
    """A request from the program of `job` to call a tool, with a packed mapping of arguments.

    The tool runs on the node that owns the program's session.
    """

    call: int
    job: int
    name: str
    args: bytes


class WorkerModelUsage(msgspec.Struct, array_like=True, frozen=True, tag=29):
    """Model usage since the last report."""

    uses: list[Use]


ToWorker: TypeAlias = Begin | Run | RunTool | Cancel | Ping | Variables | ToolResult | Stop | Extend
FromWorker: TypeAlias = (
    Hello | Ready | Failed | Built | Done | Declined | TimedOut | Stuck | Pong | ToolCall | WorkerModelUsage
)

_encode = msgspec.msgpack.Encoder().encode
decode_to_worker = msgspec.msgpack.Decoder(list[ToWorker]).decode
decode_from_worker = msgspec.msgpack.Decoder(list[FromWorker]).decode


def encode(messages: Sequence[ToWorker | FromWorker]) -> bytes:
    """Encode a batch of messages. An unencodable message does not block the others."""
    try:
        return _encode(messages)
    except Exception:
        return _encode([sendable for message in messages if (sendable := _sendable(message)) is not None])


def _sendable(message: ToWorker | FromWorker) -> ToWorker | FromWorker | None:
    """Repair a message's invalid Unicode. If that fails, return an error result for its job, or None to drop it."""
    try:
        readable = with_readable_text(message)
        _encode(readable)
        return readable
    except Exception as error:
        if isinstance(message, Done | Declined):
            failure = TaskError(kind_of(error), f"the outcome of this run can't be sent: {redacted_message(error)}")
            return Done(message.job, TaskReply(error=failure))
        return None
