"""Executes a claimed run by resuming it in the ordinary engine, on a store that writes to both copies."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from typing import Any, Protocol

import msgspec
from msgspec.structs import replace

from consensus.machines.runs import RunRecord
from meshnode.core.task_context import run_user
from meshnode.core.text.json_text import to_json
from meshnode.detached import inputs
from meshnode.detached.copy_writer import CopyWriter
from meshnode.detached.messages import LiveProgress
from meshnode.detached.placement import can_run_code
from meshnode.detached.shipment import SHIPS_CODE
from meshnode.errors import InvalidInput
from meshnode.evaluation.budget_check import BUDGET_CHECKED
from meshnode.evaluation.dataset import Examples
from meshnode.evaluation.metrics.results import Metrics
from meshnode.evaluation.results import EvaluationResult
from meshnode.evaluation.scheduler.node_tracker import Distributed
from meshnode.mesh import Mesh
from meshnode.optimization.demos import Demos
from meshnode.optimization.results import OptimizationResult
from meshnode.programs.metric_labels import is_labels_error
from meshnode.programs.tasks.run_code import CODE, RunCode
from meshnode.programs.tasks.run_context import run_context
from meshnode.state.variables import Variables
from meshnode.storage.copies import Delta, Part
from meshnode.storage.runs import Checkpoint, Finished, Point, Run, State, user_in

BATCH_BYTES = 4 << 20


class Engine(Protocol):
    """The node's ordinary `evaluate` and `optimize` methods, through which a detached run executes."""

    @property
    def mesh_id(self) -> str:
        """The id of the node's mesh."""
        ...

    @property
    def enclosing_job(self) -> str:
        """See `Node.enclosing_job`."""
        ...

    @property
    def variables(self) -> Variables:
        """The node's shared variables."""
        ...

    @property
    def demos(self) -> Demos:
        """See `Node.demos`."""
        ...

    async def _script_view(self, programs: Sequence[str], metric: Metrics, distributed: Distributed) -> Mesh | None:
        """See `Node._script_view`."""
        ...

    @property
    def evaluate(self) -> Callable[..., Awaitable[EvaluationResult]]:
        """See `Node.evaluate`."""
        ...

    @property
    def optimize(self) -> Callable[..., Awaitable[OptimizationResult]]:
        """See `Node.optimize`."""
        ...


@dataclass(frozen=True)
class Resumption:
    """A claimed run, as an engine resumes it. store: writes to both copies. live: the progress to update.

    can_run_here: False if the run brings code that this node does not accept.
    """

    record: RunRecord
    options: dict[str, Any]
    examples: Examples
    store: _ReplicatedRun
    live: LiveProgress
    can_run_here: bool


async def execute(
    mesh: Mesh,
    resume: Callable[[Resumption], Awaitable[object]],
    record: RunRecord,
    writer: CopyWriter,
    live: LiveProgress,
) -> None:
    """Call `resume` with a run's stored options, examples and code, then store its result."""
    run_id = record.run_id
    options = inputs.decode_options((await writer.store.read(run_id, "parts", inputs.OPTIONS - 1)).parts[0])
    runs, examples = _ReplicatedRun(writer), inputs.stored_examples(writer.store, run_id)
    settings = (await writer.store.call(lambda store: store.load_run(run_id))).settings
    code = replace(msgspec.convert(settings[CODE], RunCode), run=run_id) if CODE in settings else None
    can_run_here = not options.pop(SHIPS_CODE, False) or can_run_code(mesh.me, options.get("tags", {}))
    is_budget_unchecked = record.budget is not None and BUDGET_CHECKED not in settings
    run_user.set(user_in(record.spec.by))  # for this task only
    with closing(runs), run_context(code=code, is_budget_unchecked=is_budget_unchecked):
        try:
            result = await resume(Resumption(record, options, examples, runs, live, can_run_here))
        except InvalidInput as error:
            if code is None or not is_labels_error(error):
                raise
            remedy = f"this run keeps its code, so use `meshnode runs resume {run_id} --labels typed` or `written`"
            raise InvalidInput(f"{error}; {remedy}", reason=error.reason) from None
    await writer.write(Delta(parts=[Part(inputs.RESULT, to_json(msgspec.to_builtins(result)))]))


class _ReplicatedRun:
    """The part of `Runs` that resuming uses. Its methods block, and are called from the journal's threads."""

    is_fenced = True  # see `claim_run`

    def __init__(self, writer: CopyWriter) -> None:
        self._writer = writer
        self._loop = asyncio.get_running_loop()
        self._is_closed = False

    def create_run(self, *_args: Any, **_options: Any) -> Run:
        raise AssertionError("a detached run must be created at submission, not during execution")

    def load_run(self, run_id: str) -> Run:
        return self._wait(self._writer.store.call(lambda store: store.load_run(run_id)))

    def load_finished(self, run_id: str, *, after: int = -1, limit: int = 500) -> list[Finished]:
        return self._wait(self._writer.store.call(lambda store: store.load_finished(run_id, after=after, limit=limit)))

    def load_page(self, run_id: str, after: int, last: int, only: Sequence[int] | None) -> list[Finished]:
        return self._wait(self._writer.store.call(lambda store: store.load_page(run_id, after, last, only)))

    def load_history(self, run_id: str, name: str | None = None) -> list[Point]:
        return self._wait(self._writer.store.call(lambda store: store.load_history(run_id, name)))

    def load_checkpoint(self, run_id: str) -> Checkpoint | None:
        return self._wait(self._writer.store.call(lambda store: store.load_checkpoint(run_id)))

    def end_run(self, run_id: str, state: State, summary: Mapping[str, Any] | None = None) -> None:
        run = replace(self.load_run(run_id), state=state, summary=None if summary is None else dict(summary))
        self._wait(self._writer.write(Delta(run)))

    def append_metric(self, _run_id: str, name: str, value: float, *, step: int = 0) -> None:
        self._wait(self._writer.write(Delta(points=[Point(name, value, step, time.time())])))

    def checkpoint(self, _run_id: str, step: int, state: bytes) -> None:
        self._wait(self._writer.write(Delta(checkpoints=[Checkpoint(step, state)])))

    def add_finished(self, _run_id: str, rows: Sequence[Finished]) -> None:
        first = size = 0
        for end, row in enumerate(rows, 1):
            size += len(row.outcome)
            if size >= BATCH_BYTES or end == len(rows):
                self._wait(self._writer.write(Delta(rows=list(rows[first:end]))))
                first, size = end, 0

    def close(self) -> None:
        self._is_closed = True

    def _wait[T](self, work: Coroutine[Any, Any, T]) -> T:
        if self._is_closed:
            work.close()
            raise InvalidInput("this node no longer owns the run")
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()
