"""Refuses a run before it starts, if its main metric can never score, or a metric could misread its labels.

A built-in metric can never score if the examples or the program's outputs lack the field that it compares. Only a
worker knows those outputs, and whether the app has replaced the metric. Where none responds, the run starts.

A user's metric could misread a label that has another typed form, if it lacks the option `labels`. A metric that needs
the typed form could if a label has none. A worker knows the types, so it gets the examples. Without one, each row is
still checked for the option as it runs. For other labels of the built-in metrics, see `metrics.ambiguous_labels`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import aclosing, suppress
from typing import Any

import msgspec

from meshnode.core.serialization import pack, unpack
from meshnode.core.spill_buffer import SpillBuffer
from meshnode.core.text.suggestions import spelling_in
from meshnode.errors import InvalidInput, MeshError, Overloaded
from meshnode.evaluation.dataset import (
    Examples,
    as_mapping,
    batches,
    can_be_read_again,
    fields_of,
    packed_pair,
    packed_with_original,
    serializable,
    size_of,
)
from meshnode.evaluation.metrics import METRICS, compared_field, is_built_in
from meshnode.evaluation.metrics.ambiguous_labels import with_checked_labels
from meshnode.evaluation.metrics.arguments import RETURN_VALUE, is_users
from meshnode.evaluation.metrics.precheck import missing_label, missing_output
from meshnode.evaluation.metrics.results import Metrics, as_list
from meshnode.evaluation.options import NO_METRIC
from meshnode.evaluation.request import EvaluationRequest, RunRequest
from meshnode.evaluation.scheduler.eligible_nodes import can_run
from meshnode.evaluation.scheduler.messages import RunTask
from meshnode.mesh import Mesh
from meshnode.programs.adapters import default_adapter
from meshnode.programs.metric_labels import Inspection, LabelReport, Labels, labels_error, labels_of
from meshnode.programs.state_validation import split_model
from meshnode.programs.tasks.observation import LABEL_REPORT, TaskOptions
from meshnode.programs.tasks.run_context import current_run
from meshnode.recovery import Reason

BATCH_BYTES = 1 << 20
TIMEOUT_S = 20.0  # of each request; the first one includes building the program, which the run then reuses
MIN_RETRY_S = 0.05
MAX_UNLABELED = 10_000  # at the start of a file or a stream; an evaluation gives up long before it has run as many


async def precheck_labels(
    mesh: Mesh,
    program: str,
    examples: Examples,
    metric: Metrics,
    request: RunRequest,
    state: bytes | None = None,
    *,
    may_have_types: bool = True,
) -> Examples:
    """Return the examples to run: a copy, if the check has used them up. Raises InvalidInput."""
    limit = request.limit if isinstance(request, EvaluationRequest) else None
    has_predictions = isinstance(request, EvaluationRequest) and request.predictions
    is_new = not isinstance(request.run, str)
    check = _LabelCheck(mesh, program, metric, split_model(state)[0], request, validates=is_new)
    if is_new and not has_predictions:
        examples = await check.require_field(examples, limit, may_have_outputs=may_have_types)
        examples = await with_checked_labels(mesh, program, metric, examples, limit)
    if not (may_have_types and await check.find_node()):
        return examples
    copies = None if can_be_read_again(examples) else SpillBuffer[Any](_pack_copy, unpack)
    packed: list[bytes] = []
    size_bytes = 0
    index = 0
    async for batch in batches(examples, limit):
        for example in batch:
            fields = as_mapping(example, index)
            if has_predictions:
                fields = unpack(packed_pair(fields, index)[0])
            packed.append(packed_with_original(fields, index))
            size_bytes += len(packed[-1])
            index += 1
            if copies is not None:
                copies.append(example)
            if size_bytes >= BATCH_BYTES:
                await check.check(packed)
                packed = []
                size_bytes = 0
    await check.check(packed)
    return examples if copies is None else _drained(copies)


class _LabelCheck:
    """The requests to the workers. validates: also refuse labels that are invalid for their types."""

    def __init__(
        self, mesh: Mesh, program: str, metric: Metrics, state: bytes | None, run: RunRequest, *, validates: bool
    ) -> None:
        self._mesh = mesh
        self._program = program
        self._state = state
        self._run = run
        self._validates = validates
        metrics = as_list(metric)
        self._main = metrics[0]
        self._names = [one for one in metrics if isinstance(one, str) and one != NO_METRIC]
        self._options = {labels_of(one) for one in metrics if callable(one) and is_users(one)}  # of the functions
        self._needs_import = "typed" in self._options and default_adapter() is None
        self._node_id = ""
        self._inspections: dict[str, Inspection] = {}  # by node

    async def require_field(self, examples: Examples, limit: int | None, *, may_have_outputs: bool) -> Examples:
        """Raise InvalidInput if the main metric is built in, and lacks its field. A stream is checked as it is read."""
        name = next((name for name, one in METRICS.items() if one is self._main), self._main)
        if not (isinstance(name, str) and is_built_in(name.partition(":")[0])):
            return examples
        field = compared_field(name) or "answer"
        if may_have_outputs and await self._is_built_in():
            problems = [missing_output(name, field, one.outputs) for one in (await self._inspect()).values()]
            if all(problems):
                raise InvalidInput(problems[0])
        checked = self._once_labeled(examples, limit, name, field)
        if not can_be_read_again(examples):
            return checked
        async with aclosing(checked):
            await anext(checked, None)
        return examples

    async def _once_labeled(self, examples: Examples, limit: int | None, name: str, field: str) -> AsyncGenerator[Any]:
        """Yield the examples, but none before one has the field."""
        held: list[Any] = []
        may_score = False
        async for batch in batches(examples, limit):
            held += batch
            may_score = may_score or any(_may_have(field, one) for one in batch) or not await self._is_built_in()
            if may_score:
                for example in held:
                    yield example
                held = []
            elif len(held) >= (size_of(examples) or MAX_UNLABELED):
                break
        if held:
            raise InvalidInput(missing_label(name, field, as_mapping(held[0], 0)))

    async def _is_built_in(self) -> bool:
        """Return whether it is certain that no app has replaced the main metric."""
        if callable(self._main):
            return True
        known = [current_run().app_metrics, *(one.app_metrics for one in (await self._inspect()).values())]
        return all(names is not None and self._main not in names for names in known)

    async def _inspect(self) -> dict[str, Inspection]:
        """Return what one node of each release and app version reports without examples."""
        if not self._inspections:
            members = [one for one in self._mesh.members() if can_run(one, self._program, self._run.tags)]
            if self._run.distributed is False or not members:
                members = [self._mesh.me]
            members.sort(key=lambda one: (one.state == "alive", one.slots - one.busy))
            node_ids = {(one.protocol_level, one.app): one.node_id for one in members}.values()
            found = await asyncio.gather(*(self._request(node_id, []) for node_id in node_ids))
            self._inspections = dict(zip(node_ids, found, strict=True))
        return self._inspections

    async def find_node(self) -> bool:
        """Return whether the examples need checking, as a node of any release and app version reports."""
        may_lack_option = None in self._options or self._needs_import or not all(map(is_built_in, self._names))
        if not (may_lack_option or (self._validates and (self._names or "typed" in self._options))):
            return False
        for node_id, inspection in (await self._inspect()).items():
            report = inspection.label_report
            if report is None:  # it is no DSPy program, or the node is of release 0.9.0
                continue
            options = self._options_with(report)
            needs_types = "typed" in options or self._compared_outputs(report)
            lacks_option = None in options or self._needs_import
            if (lacks_option and report.may_differ) or (self._validates and needs_types):
                self._node_id = node_id
                return True
        return False

    async def check(self, examples: Sequence[bytes]) -> None:
        """Raise InvalidInput if a metric could misread a label of these packed examples."""
        report = (await self._request(self._node_id, examples)).label_report
        if report is None:
            return
        options = self._options_with(report)
        if report.difference and self._needs_import:
            remedy = 'labels="typed" needs DSPy in this process; add `import dspy` to the script'
            raise InvalidInput(f"{report.difference}, and {remedy}", reason=Reason.NEEDS_LABELS)
        if report.difference and None in options:
            name = next((one for one in self._names if report.options.get(one, "") is None), None)
            raise labels_error(report.difference, name)
        for output, message in report.validation_errors.items():
            if self._validates and ("typed" in options or output in self._compared_outputs(report)):
                raise InvalidInput(f'{message}; correct the data, or convert it in a metric with labels="written"')

    def _options_with(self, report: LabelReport) -> set[Labels | None]:
        """Return the options of all of the user's metrics."""
        return self._options | {report.options[name] for name in self._names if name in report.options}

    def _compared_outputs(self, report: LabelReport) -> set[str]:
        """Return the outputs that a built-in metric compares, and that it cannot compare as text."""
        built_in = (name for name in self._names if is_built_in(name) and name not in report.options)
        return {compared_field(name) or "answer" for name in built_in}.intersection(report.without_text_form)

    async def _request(self, node_id: str, examples: Sequence[bytes]) -> Inspection:
        inputs = pack({LABEL_REPORT: list(examples)})
        options = TaskOptions(finds_budget_gaps=True)
        task = RunTask(self._program, inputs, state=self._state, timeout_s=TIMEOUT_S, options=options)
        with suppress(MeshError, TimeoutError):  # the run itself reports a program that cannot start
            async with asyncio.timeout(TIMEOUT_S):
                while True:
                    try:
                        reply = await self._mesh.request(node_id, task, timeout_s=TIMEOUT_S)
                    except Overloaded as error:
                        await asyncio.sleep(max(error.retry_after_s, MIN_RETRY_S))
                    else:
                        return msgspec.convert({} if reply.error else unpack(reply.prediction), Inspection)
        return Inspection()


def _may_have(field: str, example: Any) -> bool:
    fields = fields_of(example)  # the run itself reports an example without any
    return fields is None or RETURN_VALUE in fields or spelling_in(field, fields) is not None


def _pack_copy(example: Any) -> bytes:
    return pack(serializable(as_mapping(example, 0)))


def _drained(copies: SpillBuffer[Any]) -> Iterator[Any]:
    while copies:
        yield copies.take()
