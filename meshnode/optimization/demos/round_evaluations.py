"""Runs a selection's program through evaluations, which bring the timeouts, budgets and the handling of outages."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from meshnode.core.serialization import pack, unpack
from meshnode.core.text.json_text import to_common_json
from meshnode.evaluation.batched import UnsavedJournal
from meshnode.evaluation.coordinator import Evaluation, Settings
from meshnode.evaluation.journal import Written
from meshnode.evaluation.outage_handler import GoodExamples
from meshnode.evaluation.results import Progress, Row
from meshnode.evaluation.scheduler.effects import Send
from meshnode.evaluation.scheduler.messages import RunTask
from meshnode.evaluation.scheduler.node_tracker import Distributed
from meshnode.evaluation.scheduler.plan import SchedulerLimits
from meshnode.mesh import Mesh
from meshnode.optimization.demos.round_spec import RoundSpec
from meshnode.programs.nearest_demos import fields_or_text
from meshnode.programs.state_validation import split_model


class Call(NamedTuple):
    """One run of the program. key: a digest of the other fields."""

    example: Mapping[str, Any]
    state: bytes | None
    key: bytes

    @classmethod
    def of(cls, example: Mapping[str, Any], state: bytes | None) -> Call:
        """Build a call with its key."""
        return cls(example, state, hashlib.sha256(pack(dict(example)) + (state or b"")).digest())


class RoundEvaluations:
    """Evaluates examples that each have their own state.

    rows: the finished ones by key, also those of the selection's earlier rounds. waiting: why the others are slow.
    last_zero: the latest example that has scored 0, and its prediction.
    """

    def __init__(self, mesh: Mesh, spec: RoundSpec, distributed: Distributed = False) -> None:
        state, model = split_model(spec.state or None)
        self._mesh, self._spec = mesh, spec
        self.base: dict[str, Any] = msgspec.json.decode(state or b"{}")
        self.rows: dict[bytes, Row] = {}
        self.waiting = ""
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
            repeats_server_failures=True,
            keep_results=False,
            good_examples=GoodExamples(),
            limits=SchedulerLimits(hedge_factor=0.0),  # hedged runs would exceed the estimate
        )

    def state(self, additions: Mapping[str, Any]) -> bytes | None:
        """Return the program's state with these keys replaced."""
        return to_common_json({**self.base, **additions}, fields_or_text) if self.base or additions else None

    async def run(self, calls: Sequence[Call], **changes: Any) -> None:
        """Make the calls that have no row yet. changes: to the settings. Raises as `evaluate` does."""
        if not (missing := list({one.key: one for one in calls if one.key not in self.rows}.values())):
            return
        spec, rows, settings = self._spec, self.rows, replace(self.settings, **changes)

        def note_zero(row: Row) -> None:
            if row.error is None and not row.score and settings.metric == spec.metric:
                self.last_zero = missing[row.index].example, row.prediction

        class Journal(UnsavedJournal):  # unlike `on_row`, it also gets the rows that are ahead of a slow one
            def add(self, row: Row, digest: bytes, written: Written) -> None:
                prediction = row.prediction if settings.keep_results else None
                rows[missing[row.index].key] = Row(row.index, row.score, prediction, row.error)
                note_zero(row)
                super().add(row, digest, written)

        class Batch(Evaluation):
            def state_for(self, index: int) -> bytes | None:
                return missing[index].state

            def task(self, send: Send) -> RunTask:
                return replace(super().task(send), user=spec.user, session=spec.session)

        examples = [one.example for one in missing]
        await Batch(self._mesh, spec.program, examples, settings, on_progress=self._note, run=Journal()).run()

    def _note(self, progress: Progress) -> None:
        self.waiting = progress.waiting or ""
