"""Forwards tool calls from workers to the node's router and returns the results."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, TypeAlias

from channels.errors import Fault
from meshnode.core.serialization import pack, unpack
from meshnode.core.task_context import call_owner, tool_depth
from meshnode.core.text.redaction import redacted_message
from meshnode.core.tracebacks import redacted_fault
from meshnode.errors import BudgetUsedUp, Closed, MeshError, MeshTimeout, from_fault
from meshnode.programs.tasks.abandoned import abandoned_runs
from meshnode.programs.tasks.result import TaskError
from meshnode.workers.hosts import Worker
from meshnode.workers.pool_records import Job
from meshnode.workers.protocol import Run, Task, ToolCall, ToolResult

BACKSTOP_S = 2.0  # lets the worker time the run out first, so that the caller gets a timeout and not a tool's error

#: (name, arguments, the task whose program calls) -> the tool's value; the node routes it to the session's owner
OnToolCall: TypeAlias = Callable[[str, dict[str, Any], Task], Awaitable[Any]]


def tool_error(error: TaskError) -> MeshError:
    """Return the exception for a tool's error. A used-up budget stays one, however a model client wrapped it."""
    is_refusal = error.code == BudgetUsedUp.code and error.refusal
    return from_fault(Fault(error.code, error.refusal) if is_refusal else Fault(error.type, error.message))


class ToolCalls:
    """Tool calls in flight. Each is cancelled when its run ends."""

    def __init__(self, on_tool_call: OnToolCall) -> None:
        self._on_tool_call = on_tool_call
        self._in_flight: dict[int, set[asyncio.Task[None]]] = {}  # by the job whose program calls

    def start(self, worker: Worker, job: Job | None, message: ToolCall) -> None:
        """Start a tool call for a program."""
        if job is None or not isinstance(job.message, Run) or job.future.done():
            worker.send(ToolResult(message.call, b"", Closed.code, "the run that called this tool has ended"))
            return
        task = job.message.task
        call = asyncio.get_running_loop().create_task(self._answer(worker, task, message))
        self._in_flight.setdefault(job.number, set()).add(call)
        call.add_done_callback(lambda _: self._over(job.number, call))

    def abandon(self, job: Job) -> None:
        """Cancel the tool calls and model requests of an abandoned run."""
        if job.mark:
            abandoned_runs.add(job.mark)
        self.cancel(job.number)

    def cancel(self, job: int) -> None:
        """Cancel a job's tool calls."""
        for call in self._in_flight.pop(job, ()):
            call.cancel()

    def close(self) -> None:
        """Cancel all pending tool calls."""
        for job in list(self._in_flight):
            self.cancel(job)

    def _over(self, job: int, call: asyncio.Task[None]) -> None:
        calls = self._in_flight.get(job)
        if calls is not None:
            calls.discard(call)
            if not calls:
                del self._in_flight[job]

    async def _answer(self, worker: Worker, task: Task, message: ToolCall) -> None:
        try:
            tool_depth.set(task.depth)
            call_owner.set((task.program, task.id or task.session, "", task.user))  # a mark is valid on one node only
            async with asyncio.timeout(task.timeout_s + BACKSTOP_S):  # in case the worker is lost
                value = await self._on_tool_call(message.name, unpack(message.args), task)
            answer = ToolResult(message.call, pack(value, name=f"{message.name}'s value"))
        except TimeoutError as error:
            text = redacted_message(error) or f"tool {message.name!r} did not respond within the calling run's timeout"
            answer = ToolResult(message.call, b"", MeshTimeout.code, text)
        except Exception as error:  # every failure is reported to the program
            fault = redacted_fault(error)
            answer = ToolResult(message.call, b"", fault.code, fault.message)
        worker.send(answer)
