"""Runs GEPA's blocking loop in a thread, and turns each of its calls into a request for the event loop."""

from __future__ import annotations

import asyncio
import queue
import re
import threading
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, TypeAlias

from gepa.api import optimize
from gepa.core.adapter import EvaluationBatch
from gepa.proposer.reflective_mutation.reflection_lm import ReflectionProposal

from meshnode.account import Step
from meshnode.evaluation.failures import is_infrastructure_failure
from meshnode.evaluation.labels import split
from meshnode.evaluation.metrics.step_feedback import values_of
from meshnode.evaluation.racing import failure_score
from meshnode.evaluation.results import Row, plain
from meshnode.optimization.reflective import Messages
from meshnode.optimization.reflective.contents import without_media
from meshnode.optimization.reflective.proposers import instruction_in, messages_for
from meshnode.optimization.reflective.reflection_tasks import Reflection
from meshnode.optimization.reflective.wide_steps import BestNewChild, WideSampling

#: Instructions by predictor name; GEPA calls this a candidate.
Texts: TypeAlias = dict[str, str]
Example: TypeAlias = Mapping[str, Any]

MAX_EARLIER_CALLS = 4  # of a predictor that ran several times for one example
_ROW = "row"  # the key of a record's `Row`, which the prompt leaves out
#: A step has only the repr of a picture object, and may have cut a long string.
_HIDDEN_PICTURE = re.compile(r"Image\(|…$")


class RunMinibatches(NamedTuple):
    """A request for the rows of each candidate on its examples. are_parents: GEPA will reflect on these rows."""

    batches: Sequence[tuple[Texts, Sequence[Example]]]
    are_parents: bool


class Reflect(NamedTuple):
    """A request for the response to each prompt, or None where it failed."""

    reflections: Sequence[Reflection]


class Validate(NamedTuple):
    """A request for a candidate's score on each validation example. parent: counts validated candidates from 0."""

    texts: Texts
    parent: int


Request: TypeAlias = RunMinibatches | Reflect | Validate


class _Closed(BaseException):
    """Unwinds GEPA, which catches every `Exception` around a reflection."""


class GepaThread:
    """One GEPA search. Call `next_request` and `respond` in turn, on the event loop.

    scores: those of `first` on the validation examples. patience: the steps without a promising child that end it.
    perfect_score: minibatches with this score get no reflection. marks_failures: see `RaceRunner`.
    template: see `proposers`.
    """

    def __init__(
        self,
        first: Texts,
        scores: Sequence[float],
        train: Sequence[Example],
        *,
        width: int,
        minibatch: int,
        patience: int,
        seed: int,
        perfect_score: float,
        marks_failures: bool,
        template: Messages | None = None,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._requests: asyncio.Queue[Request | Exception | None] = asyncio.Queue()
        self._responses: queue.SimpleQueue[Any] = queue.SimpleQueue()
        adapter = _Adapter(self, scores, marks_failures=marks_failures, template=template)
        options = {
            "adapter": adapter,
            "reflection_strategy": adapter,
            "selection_strategy": adapter,
            "logger": adapter,
            "callbacks": [adapter],
            "sampling_strategy": WideSampling(width, minibatch),
            "reflection_minibatch_size": minibatch,
            "stop_callbacks": lambda _: adapter.idle_steps >= patience,
            "perfect_score": perfect_score,
            "track_best_outputs": False,
            "seed": seed,
        }
        arguments = first, list(train), list(range(len(scores)))
        threading.Thread(target=self._run, args=arguments, kwargs=options, name="gepa", daemon=True).start()

    async def next_request(self) -> Request | None:
        """Wait for GEPA's next request, or None once it has ended."""
        request = await self._requests.get()
        if isinstance(request, Exception):
            raise request
        return request

    def respond(self, response: Any) -> None:
        """Let GEPA continue."""
        self._responses.put(response)

    def close(self) -> None:
        """End the thread at its next request."""
        self._responses.put(_Closed)

    def call(self, request: Request) -> Any:
        """Send a request from GEPA's thread, and wait for the response."""
        self._send(request)
        if (response := self._responses.get()) is _Closed:
            raise _Closed
        return response

    def _run(self, *arguments: Any, **options: Any) -> None:
        try:
            optimize(*arguments, **options)
        except _Closed:
            return
        except Exception as error:
            self._send(error)
        else:
            self._send(None)

    def _send(self, request: Request | Exception | None) -> None:
        with suppress(RuntimeError):  # the loop is closed, and so is this search
            self._loop.call_soon_threadsafe(self._requests.put_nowait, request)


class _Adapter(BestNewChild):
    """GEPA's adapter, reflection strategy, selection strategy, callback and logger."""

    propose_new_texts = None  # GEPA would call it for one proposal at a time

    def __init__(
        self, thread: GepaThread, first_scores: Sequence[float], *, marks_failures: bool, template: Messages | None
    ) -> None:
        self._template = template
        self._call = thread.call
        self._first_scores = first_scores
        self._marks_failures = marks_failures
        self._seen_scores = set(first_scores)
        self._are_parents = True
        self._chosen_parent: int | None = None
        self.idle_steps = 0

    def on_iteration_start(self, _event: Mapping[str, Any]) -> None:
        self.idle_steps += 1

    def on_evaluation_start(self, event: Mapping[str, Any]) -> None:
        self._are_parents = event["candidate_idx"] is not None

    def select(self, proposals: list[Any], state: Any, acceptance_criterion: Any) -> list[Any]:
        chosen = super().select(proposals, state, acceptance_criterion)
        if chosen:
            self._chosen_parent, self.idle_steps = chosen[0].parent_program_ids[0], 0
        return chosen

    def evaluate(self, *_arguments: Any, **_options: Any) -> EvaluationBatch[Any, Any]:
        """Return the scores of the first candidate. All others go through `batch_evaluate`."""
        return _batch_of(self._first_scores)

    def batch_evaluate(self, items: list[tuple[Texts, list[Any]]], **_options: Any) -> list[EvaluationBatch[Any, Any]]:
        if (parent := self._chosen_parent) is not None:
            self._chosen_parent = None
            return [_batch_of(self._call(Validate(items[0][0], parent)))]
        results: list[list[Row]] = self._call(RunMinibatches(items, self._are_parents))
        self._seen_scores.update(row.score for rows in results for row in rows if row.error is None)
        failed = failure_score(self._seen_scores) if self._marks_failures else 0.0
        return [
            _batch_of([failed if row.error else row.score for row in rows], list(zip(examples, rows, strict=True)))
            for (_, examples), rows in zip(items, results, strict=True)
        ]

    def make_reflective_dataset(self, candidate: Texts, batch: Any, names: list[str]) -> dict[str, list[Any]]:
        return {name: records_for(name if len(candidate) > 1 else None, batch.trajectories) for name in names}

    def reflect_many(self, jobs: list[tuple[Texts, Any, list[str]]]) -> list[tuple[ReflectionProposal, _Adapter]]:
        wanted = {
            (job, name): _reflection(self._template, name, texts[name], records[name])
            for job, (texts, records, names) in enumerate(jobs)
            for name in names
            if records[name]
        }
        proposals = [ReflectionProposal(new_texts={}, prompts={}, raw_lm_outputs={}) for _ in jobs]
        for (job, name), response in zip(wanted, self._call(Reflect(list(wanted.values()))), strict=True):
            text = instruction_in(response or "")
            if text and text != jobs[job][0][name]:
                proposals[job].new_texts[name] = text
        return [(proposal, self) for proposal in proposals]

    def log(self, _message: str) -> None:
        """Discard GEPA's commentary: the run's trials and rows have the same facts."""


def _batch_of(scores: Sequence[float], trajectories: list[Any] | None = None) -> EvaluationBatch[Any, Any]:
    return EvaluationBatch(outputs=[None] * len(scores), scores=list(scores), trajectories=trajectories)


def _reflection(
    template: Messages | None, name: str, instructions: str, records: Sequence[Mapping[str, Any]]
) -> Reflection:
    images: list[str] = []
    shown = without_media([{key: value for key, value in one.items() if key != _ROW} for one in records], images)
    *before, last = messages_for(template, instructions, shown)
    if images:
        parts: list[dict[str, Any]] = [{"type": "text", "text": last["content"]}]
        for number, url in enumerate(images, 1):
            parts += [{"type": "text", "text": f"[picture {number}]"}, {"type": "image_url", "image_url": {"url": url}}]
        last = {**last, "content": parts}
    prompt = [*before, last] if before or images else last["content"]
    return Reflection(name, instructions, prompt, [one[_ROW] for one in records])


def records_for(predictor: str | None, rows: Iterable[tuple[Example, Row]]) -> list[dict[str, Any]]:
    """Return a record for each row that says something about a predictor. None stands for a program's only one."""
    records = []
    for example, row in rows:
        steps = [] if row.account is None else row.account.steps
        is_only = predictor is None and len({one.name for one in steps}) == 1
        own = steps if is_only else [one for one in steps if one.name == predictor]
        was_skipped = predictor is not None and steps and not own and row.error is None
        if not was_skipped and not is_infrastructure_failure(row.error):
            records.append(_record(example, row, own) | {_ROW: row})
    return records


def _label_names(prediction: object) -> Collection[str]:
    """Return the fields of an example that may hold what this prediction should have been."""
    if prediction is None:
        return ("answer",)
    if isinstance(prediction, Mapping):
        return prediction
    return ()


def _record(example: Example, row: Row, steps: Sequence[Step]) -> dict[str, Any]:
    prediction = plain(row.prediction)
    inputs, expected, _ = split(example, prediction, _label_names(prediction))
    record = {"Inputs": inputs, "Generated Outputs": prediction or "None."}
    if steps:
        record = _call(steps[-1])
        if expected is None and isinstance(record["Inputs"], Mapping):
            expected = {name: value for name, value in example.items() if name not in record["Inputs"]}
        without_media(inputs, pictures := list[str]())
        if pictures and _HIDDEN_PICTURE.search(steps[-1].inputs):
            record["Pictures in the Inputs"] = pictures
        if len(steps) > 1:
            record = {"Earlier Calls": [_call(step) for step in steps[:-1][:MAX_EARLIER_CALLS]], **record}
    if row.error is None and (feedback := (steps[-1].feedback if steps else "") or row.feedback):
        return record | {"Feedback": feedback}
    if record["Generated Outputs"] != prediction and prediction:
        record["Final Outputs of the Program"] = prediction
    if expected:
        record["Expected Outputs of the Program"] = expected
    failure = None if row.error is None else f"The program failed with {row.error.type}: {row.error.message}"
    return record | {"Feedback": failure or f"The program scored {row.score:g}."}


def _call(step: Step) -> dict[str, Any]:
    return {"Inputs": values_of(step.inputs), "Generated Outputs": values_of(step.outputs)}
