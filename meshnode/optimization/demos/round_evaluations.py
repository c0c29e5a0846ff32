"""Runs a selection's program through evaluations, which bring the timeouts, budgets and the handling of outages."""

from __future__ import annotations

import hashlib
import math
from collections import deque
from collections.abc import AsyncIterable, Callable, Collection, Mapping, Sequence
from statistics import median
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from meshnode.core.serialization import pack, unpack
from meshnode.core.text.json_text import to_common_json
from meshnode.evaluation import failures
from meshnode.evaluation.batched import BatchedEvaluation, UnsavedJournal
from meshnode.evaluation.coordinator import Evaluation, Settings
from meshnode.evaluation.journal import Written
from meshnode.evaluation.outage_handler import GoodExamples
from meshnode.evaluation.results import Progress, Row
from meshnode.evaluation.scheduler.code_view import view_without
from meshnode.evaluation.scheduler.effects import Send
from meshnode.evaluation.scheduler.messages import RunTask
from meshnode.evaluation.scheduler.node_tracker import Distributed
from meshnode.evaluation.scheduler.plan import SchedulerLimits
from meshnode.mesh import Mesh
from meshnode.optimization.demos.round_spec import RoundSpec
from meshnode.optimization.demos.teacher_runs import teacher_keys
from meshnode.programs.nearest_demos import fields_or_text
from meshnode.programs.state_validation import split_model

TIMED_RUNS = 16  # the latest ones, which give a node's speed


class Call(NamedTuple):
    """One run of the program. key: a digest of the other fields."""

    example: Mapping[str, Any]
    state: bytes | None
    key: bytes

    @classmethod
    def of(cls, example: Mapping[str, Any], state: bytes | None, model: str | None = None) -> Call:
        """Build a call with its key. model: tells a teacher's run from the program's."""
        return cls(
            example, state, hashlib.sha256(pack(dict(example)) + (state or b"") + (model or "").encode()).digest()
        )


class Memory(NamedTuple):
    """A node's knowledge of a selection's calls, by key, which outlasts a round.

    rows: those that have finished here. takers: the validators that others were handed over to.
    """

    rows: dict[bytes, Row]
    takers: dict[bytes, str]


class RoundEvaluations:
    """Evaluates examples that each have their own state.

    rows, takers: see `Memory`. waiting: why the unfinished ones are slow. on_row: called when one has finished.
    last_zero: the latest example that has scored 0, and its prediction. is_overdue: the first run takes very long.
    on_waiting: receives each new value of `waiting`.
    """

    def __init__(self, mesh: Mesh, spec: RoundSpec, distributed: Distributed = False) -> None:
        state, model = split_model(spec.state or None)
        self._mesh, self._spec = mesh, spec
        self.base: dict[str, Any] = msgspec.json.decode(state or b"{}")
        self.rows: dict[bytes, Row] = {}
        self.takers: dict[bytes, str] = {}
        self.on_row: Callable[[], None] = lambda: None
        self.waiting = ""
        self.on_waiting: Callable[[str], None] = lambda _reason: None
        self.is_overdue = False
        self._durations_s: deque[float] = deque(maxlen=TIMED_RUNS)
        self.last_zero: tuple[Mapping[str, Any], Any] = {}, None
        self.settings = Settings(
            metric=spec.metric,
            model=model or None,
            distributed=distributed,
            tags=spec.tags,
            task_timeout_s=spec.task_timeout_s,
            pinned=None if spec.variables is None else unpack(spec.variables),
            run_id=spec.account,
            wait_out_outages=True,
            outage_wait_s=failures.SEARCH_OUTAGE_WAIT_S,
            keep_results=False,
            good_examples=GoodExamples(),
            limits=SchedulerLimits(hedge_factor=0.0),  # hedged runs would exceed the estimate
        )

    def remember(self, memory: Memory) -> None:
        """Continue from the selection's earlier rounds, and add to their memory."""
        self.rows = memory.rows
        self.takers = memory.takers

    def state(self, additions: Mapping[str, Any]) -> bytes | None:
        """Return the program's state with these keys replaced."""
        return to_common_json({**self.base, **additions}, fields_or_text) if self.base or additions else None

    def teacher_state(self, labeled: Sequence[Mapping[str, Any]]) -> bytes | None:
        """Return the state in which a DSPy program's runs make demos. It sees the first of these examples."""
        spec = self._spec
        keys = teacher_keys(spec.metric, labeled[: spec.labelled])
        if spec.teaching is not None and spec.teaching.state:
            return to_common_json(msgspec.json.decode(spec.teaching.state) | keys, fields_or_text)
        return self.state({"demos": self.base.get("demos", []), **keys})

    @property
    def teacher_model(self) -> str | None:
        """The mesh model of the runs that make demos; None for the program's own."""
        teaching = self._spec.teaching
        return teaching.model if teaching is not None and teaching.model else self.settings.model

    @property
    def run_s(self) -> float:
        """The median time of the latest uncached successes. Without any: 0, or infinity if overdue."""
        return median(self._durations_s or [math.inf if self.is_overdue else 0.0])

    async def run(self, calls: Sequence[Call], **changes: Any) -> None:
        """Make the calls that have no row yet. changes: see `evaluation`. Raises as `evaluate` does."""
        if missing := list({one.key: one for one in calls if one.key not in self.rows}.values()):
            await self.evaluation(missing, [one.example for one in missing], lambda: False, **changes).run()

    def evaluation(
        self,
        calls: Sequence[Call],
        examples: Sequence[Mapping[str, Any]] | AsyncIterable[Mapping[str, Any]],
        has_paused: Callable[[], bool],
        helpers: Collection[str] = (),
        **changes: Any,
    ) -> Evaluation:
        """Return an evaluation of the calls' examples. The calls may be appended while their examples are yielded.

        changes: to the settings.
        has_paused: whether `examples` has nothing to yield for now. helpers: the nodes that make the runs, if not this.
        """
        spec = self._spec
        mesh = self._mesh
        settings = replace(self.settings, **changes)
        if helpers:
            mesh = view_without(mesh, {one.node_id for one in mesh.members() if one.node_id not in helpers})
            settings = replace(settings, distributed="auto")

        def store(row: Row) -> None:
            call = calls[row.index]
            prediction = row.prediction if settings.keep_results else None
            self.rows[call.key] = Row(row.index, row.score, prediction, row.error, uses=row.uses, cached=row.cached)
            if row.error is None and not (row.cached or helpers) and settings.model == self.settings.model:
                self._durations_s.append(row.seconds)
            if row.error is None and not row.score and settings.metric == spec.metric:
                self.last_zero = call.example, row.prediction
            self.on_row()

        class Journal(UnsavedJournal):  # unlike an evaluation's `on_row`, it also gets the rows ahead of a slow one
            def add(self, row: Row, digest: bytes, written: Written) -> None:
                store(row)
                super().add(row, digest, written)

        class Batch(Evaluation):
            def state_for(self, index: int) -> bytes | None:
                return calls[index].state

            def is_drained(self) -> bool:
                return has_paused() or super().is_drained()

            def task(self, send: Send) -> RunTask:
                return replace(super().task(send), user=spec.user, session=spec.session)

        return Batch(mesh, spec.program, examples, settings, on_progress=self._note, run=Journal())

    def watch(self, *evaluations: BatchedEvaluation) -> None:
        """Take `waiting` from these evaluations."""
        for evaluation in evaluations:
            evaluation.on_change.append(
                lambda: self._note(*(progress for one in evaluations for progress in one.running.values()))
            )

    def _note(self, *running: Progress) -> None:
        waiting = next((one.waiting for one in running if one.waiting), "")
        if waiting != self.waiting:
            self.waiting = waiting
            self.on_waiting(waiting)
