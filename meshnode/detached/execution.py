"""Executes a claimed run by resuming it in the ordinary engine, on a store that writes to both copies."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import closing
from typing import Any, Protocol, TypeVar

import msgspec
from msgspec.structs import replace

from consensus.machines.runs import RunRecord
from meshnode.core.text.json_text import to_json
from meshnode.detached import inputs
from meshnode.detached.copy_writer import CopyWriter
from meshnode.detached.messages import LiveProgress
from meshnode.detached.placement import can_run_code
from meshnode.detached.shipment import SHIPS_CODE
from meshnode.errors import InvalidInput
from meshnode.evaluation.dataset import Examples
from meshnode.evaluation.request import KIND as EVALUATION
from meshnode.evaluation.results import EvaluationResult, Progress
from meshnode.mesh import Mesh
from meshnode.optimization.demos import Demos, RoundProgress, Selection
from meshnode.optimization.demos.progress import plain
from meshnode.optimization.demos.request import KIND as SELECTION
from meshnode.optimization.demos.selection_run import summary_of
from meshnode.optimization.history import storable
from meshnode.optimization.results import OptimizationProgress, OptimizationResult
from meshnode.programs.tasks.run_code import CODE, RunCode
from meshnode.programs.tasks.run_context import run_context
from meshnode.state.variables import Variables
from meshnode.storage.copies import Delta, Part
from meshnode.storage.runs import Checkpoint, Finished, Point, Run, State

T = TypeVar("T")

BATCH_BYTES = 4 << 20
SEARCH_PERCENT = 90  # of a demo selection; the rest is its test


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

    @property
    def evaluate(self) -> Callable[..., Awaitable[EvaluationResult]]:
        """See `Node.evaluate`."""
        ...

    @property
    def optimize(self) -> Callable[..., Awaitable[OptimizationResult]]:
        """See `Node.optimize`."""
        ...


async def execute(mesh: Mesh, engine: Engine, record: RunRecord, writer: CopyWriter, live: LiveProgress) -> None:
    """Run the examples that have no row yet, then store the result."""
    run_id, spec = record.run_id, record.spec

    def on_progress(progress: Progress | OptimizationProgress) -> None:
        live.details = msgspec.to_builtins(progress)
        if progress.done and progress.done >= live.done:  # a resumed run counts its stored rows up from 0
            live.done, live.score = progress.done, progress.score
        if progress.spent is not None:
            live.spent_usd = progress.spent.usd

    options = inputs.decode_options((await writer.store.read(run_id, "parts", inputs.OPTIONS - 1)).parts[0])
    runs, examples = _ReplicatedRun(writer), inputs.stored_examples(writer.store, run_id)
    resuming = {"run": run_id, "runs": runs, "on_progress": on_progress, "wait_out_outages": True}
    settings = (await writer.store.call(lambda store: store.load_run(run_id))).settings
    code = replace(msgspec.convert(settings[CODE], RunCode), run=run_id) if CODE in settings else None
    if options.pop(SHIPS_CODE, False) and not can_run_code(mesh.me, options.get("tags", {})):
        resuming["distributed"] = True
    result: EvaluationResult | OptimizationResult | Selection
    with closing(runs), run_context(code=code):
        if spec.kind == EVALUATION:
            options |= {"total": spec.total, "keep_results": False, "retry_failed": record.retry_failed}
            result = await engine.evaluate(spec.program, examples, **options | resuming)
        elif spec.kind == SELECTION:
            result = await _select(engine, spec.program, examples, options | {"run": run_id, "store": runs}, live)
        else:
            result = await engine.optimize(spec.program, examples, **options | resuming)
            result = replace(result, trials=storable(result.trials))
    if record.epoch > 1 and not isinstance(result, Selection):  # the engine timed only this owner's part
        result = replace(result, seconds=max(result.seconds, time.time() - spec.created_ms / 1000))
    await writer.write(Delta(parts=[Part(inputs.RESULT, to_json(msgspec.to_builtins(result)))]))


async def _select(
    engine: Engine, program: str, examples: Examples, options: dict[str, Any], live: LiveProgress
) -> Selection:
    """Select demos, and report the progress in percent."""

    def on_progress(progress: RoundProgress) -> None:
        live.details = {"round": plain(progress), "waiting": None if progress.phase == "local" else progress.reason}
        live.done = max(live.done, SEARCH_PERCENT * progress.scored // max(1, progress.candidates))

    chosen = await engine.demos.select(program, examples, on_progress=on_progress, **options)
    live.done, live.score = 100, summary_of(chosen)["score"]
    live.details = {"caveats": f"selected without a vote: {chosen.reason}" if chosen.reason else chosen.warning}
    return chosen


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

    def _wait(self, work: Coroutine[Any, Any, T]) -> T:
        if self._is_closed:
            work.close()
            raise InvalidInput("this node no longer owns the run")
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()
