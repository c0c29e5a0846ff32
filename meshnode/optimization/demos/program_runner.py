"""Generates and scores demo candidates on this node's workers.

A candidate is an example plus the program's outputs if the metric accepted them, or otherwise the bare example. For a
DSPy program, it has each predictor's last call (`meshnode.integrations.dspy.demos`).
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, NamedTuple, TypeAlias

import msgspec

from consensus.selection.candidates import MAX_DEMO_BYTES, MAX_LARGE_DEMO_BYTES, Merged, demo_error, fields_of
from consensus.selection.choice import Chooser
from consensus.selection.ranking import MAX_SCORE, Ranked
from meshnode.core.text.redaction import hide_in_text
from meshnode.errors import AppError, Closed, InvalidInput, MeshError, MeshTimeout, RemoteError
from meshnode.evaluation.failures import is_infrastructure_failure
from meshnode.evaluation.options import NO_METRIC
from meshnode.evaluation.outage_handler import GoodExamples
from meshnode.evaluation.outages import summarize
from meshnode.evaluation.results import Row
from meshnode.evaluation.scheduler.node_tracker import Distributed
from meshnode.mesh import Mesh
from meshnode.optimization.demo_kinds import MAX_SET_BYTES, fitting
from meshnode.optimization.demos.estimate import search_budget
from meshnode.optimization.demos.provenance import demo_json, encode_demo
from meshnode.optimization.demos.round_data import RoundData
from meshnode.optimization.demos.round_evaluations import Call, RoundEvaluations
from meshnode.optimization.demos.round_spec import BOOTSTRAP, BOOTSTRAPPED, SCORED, THRESHOLD, TRACED, RoundSpec
from meshnode.optimization.demos.sequence_search import Outcome, Run, SequenceSearch
from meshnode.optimization.demos.trace import LABELED, trace_of
from meshnode.optimization.dspy_state import AUGMENTED, BARE, CODED
from meshnode.optimization.no_signal import no_signal_error
from meshnode.optimization.score_scale import demo_threshold
from meshnode.programs.tasks.result import TaskError

CHECKED_EXAMPLES = 12  # if the program fails on all of them, this node abstains
REPORT_S = 0.25

#: (candidates, runs, record): calls `record(run, outcome)` for each run.
Scorer: TypeAlias = Callable[[Sequence[Merged], Sequence[Run], Callable[[Run, Outcome], None]], Awaitable[None]]


class _Attempt(NamedTuple):
    score: float
    demo: Mapping[str, Any]
    steps: Sequence[Mapping[str, Any]]


class CandidateRunner:
    """Runs the program for one round. Call `prepare` first. Methods raise as `evaluate` does.

    advanced: called with the finished fraction of the search. is_cut_short: the search ran out of time.
    batch_s: the longest that a batch of scoring runs has taken. has_outage: `prepare` failed because of a server.
    """

    data: RoundData

    def __init__(self, mesh: Mesh, task: RoundSpec, distributed: Distributed = False) -> None:
        self._task = task
        self._batches: dict[bytes, asyncio.Task[MeshError | None]] = {}  # by the key of each scoring call
        self._turn = asyncio.Lock()  # one batch at a time, so that only one probes an outage
        self._is_closed = False
        self.evaluations = RoundEvaluations(mesh, task, distributed)
        self.advanced: Callable[[float], None] = lambda _fraction: None
        self.is_cut_short = self.has_outage = False
        self.batch_s = 0.0

    def close(self) -> None:
        """Cancel the scoring runs in flight, and start no more."""
        if not self._is_closed:
            self._is_closed = True
            for batch in set(self._batches.values()):
                batch.cancel()

    async def wait_closed(self) -> None:
        """Wait for the cancelled runs to end."""
        await asyncio.gather(*set(self._batches.values()), return_exceptions=True)

    async def prepare(self, k: int) -> None:
        """Divide the examples, and check that the program works here with demos. Raises RemoteError if it does not.

        From then on, repeating the run that succeeded tells an outage from a bad sequence.
        """
        self.data = data = await asyncio.to_thread(RoundData, self._task, k)
        state, error = self.evaluations.state({"demos": data.sources[:k]}), None
        calls = [Call.of(example, state) for example in data.scored[:CHECKED_EXAMPLES]]
        for batch in (calls[:1], calls[1:]):
            for call in batch:
                self.evaluations.rows.pop(call.key, None)
            await self.evaluations.run(batch, wait_out_outages=False, cache=False)
            errors = [row.error for call in batch if (row := self.evaluations.rows.pop(call.key, None))]
            if None in errors:
                return
            error = error or errors[0]
        self.has_outage = is_infrastructure_failure(error)
        raise self._failure(error)

    async def demos(self, indices: Sequence[int], until: float) -> list[tuple[bytes, bytes]]:
        """Return a (demo, trace) pair for each of these sources: a run that scored well, or else the bare example."""
        examples = [self.data.sources[index] for index in indices]
        attempts = await self._attempts(examples, until)
        scores, threshold = [one.score for one in attempts if one is not None], self._task.threshold
        if threshold == THRESHOLD and not all(0 <= score <= 1 for score in scores):
            threshold = demo_threshold(scores, ())  # the default presumes scores from 0 to 1
        encode, limit = (encode_demo, MAX_LARGE_DEMO_BYTES) if self._task.is_upgraded else (demo_json, MAX_DEMO_BYTES)
        found = []
        for example, run in zip(examples, attempts, strict=True):
            forms = [(encode(example), LABELED)]
            if run is not None and (bool(run.score) if threshold is None else run.score >= threshold):
                forms.insert(0, (encode(run.demo), trace_of(run.steps)))
            found += [pair for pair in forms if demo_error(pair[0], limit) is None][:1]
        return list(dict.fromkeys(found))

    async def rank(
        self, merged: Sequence[Merged], chooser: Chooser, until: float, nodes: int = 1, scorer: Scorer | None = None
    ) -> tuple[Ranked, ...]:
        """Search until loop time `until`, and return the best sequences. Raises MeshError if all fail or score 0.

        scorer: makes the runs on so many nodes; by default this node makes them all.
        """
        data, budget = self.data, search_budget(self.data.size, nodes, self._task.runs)
        if not (groups := await asyncio.to_thread(data.groups_of, merged)):
            raise InvalidInput("no example can be a demo; shorten the examples, and upgrade all nodes")
        has_success = any(one.trace != LABELED for one in merged)
        search = SequenceSearch(
            chooser, groups, data.k, len(data.scored), budget, self._task.seed, has_success=has_success
        )

        def record(run: Run, outcome: Outcome) -> None:
            search.outcomes[run] = outcome
            self.advanced(len(search.outcomes) / budget)

        while not self.is_cut_short and (runs := await asyncio.to_thread(search.wanted)):
            self.is_cut_short = not await finishes((scorer or self._score_here)(merged, runs, record), until)
            if not search.outcomes:
                raise MeshTimeout("no scoring run finished before the deadline; raise it, or give none")
            if set(search.outcomes.values()) == {None} and not search.is_sampling:
                break
        if set(search.outcomes.values()) == {None}:
            raise self._failure(next((row.error for row in reversed(self.evaluations.rows.values())), None))
        if self.is_cut_short:
            self.close()
        elif search.lacks_signal:
            raise no_signal_error(search.zeros, *self.evaluations.last_zero)
        self.advanced(1.0)
        return search.ranking()

    async def outcomes(self, merged: Sequence[Merged], runs: Sequence[Run], wait_s: float) -> dict[int, Outcome]:
        """Start scoring runs, each only once, and return by position those that have ended within `wait_s`."""
        examples, positions, rows = range(len(self.data.scored)), range(len(merged)), self.evaluations.rows
        if not all(run.example in examples and all(one in positions for one in run.demos) for run in runs):
            raise InvalidInput("a run refers to an example or a candidate that the round does not have")
        if self._is_closed:
            raise Closed("this node has stopped scoring")
        states = {
            demos: self.evaluations.state({"demos": [fields_of(merged[one].demo) for one in demos]})
            for demos in {run.demos for run in runs}
        }
        calls = [Call.of(self.data.scored[run.example], states[run.demos]) for run in runs]
        if new := [call for call in calls if call.key not in self._batches and call.key not in rows]:
            self._batches |= dict.fromkeys((call.key for call in new), asyncio.create_task(self._run_batch(new)))
        if batches := {self._batches[call.key] for call in calls if call.key not in rows}:
            for batch in (await asyncio.wait(batches, timeout=wait_s))[0]:
                if not batch.cancelled() and (error := batch.result()) is not None:
                    raise error
        return {position: _outcome(rows[call.key]) for position, call in enumerate(calls) if call.key in rows}

    async def _run_batch(self, calls: Sequence[Call]) -> MeshError | None:
        clock = asyncio.get_running_loop().time
        async with self._turn:
            started = clock()
            try:
                await self.evaluations.run(calls)
            except MeshError as error:
                return error
            self.batch_s = max(self.batch_s, clock() - started)
        return None

    async def _score_here(
        self, merged: Sequence[Merged], runs: Sequence[Run], record: Callable[[Run, Outcome], None]
    ) -> None:
        while runs:
            found = await self.outcomes(merged, runs, REPORT_S)
            for position, outcome in found.items():
                record(runs[position], outcome)
            runs = [run for position, run in enumerate(runs) if position not in found]

    async def _attempts(self, examples: Sequence[Mapping[str, Any]], until: float) -> list[_Attempt | None]:
        """Run the program on examples. None: the run failed, or did not end in time."""
        task, evaluations = self._task, self.evaluations
        labeled = [fields_of(encode_demo(one)) for one in self.data.sources[: task.labelled]]
        # Only workers of earlier releases read the threshold.
        wanted = {
            "metric": task.metric,
            "threshold": task.threshold,
            "labelled": fitting(labeled, MAX_SET_BYTES) or labeled[:1],
        }
        teacher = evaluations.state({"demos": evaluations.base.get("demos", []), BOOTSTRAP: wanted})
        probes = GoodExamples()  # a copy, because the teacher's runs cannot be repeated with a metric
        probes.extend(evaluations.settings.good_examples or ())

        async def run(given: Sequence[Mapping[str, Any]], state: bytes | None, metric: str) -> list[Row | None]:
            calls = [Call.of(example, state) for example in given]
            await finishes(evaluations.run(calls, metric=metric, keep_results=True, good_examples=probes), until)
            rows = (evaluations.rows.get(call.key) for call in calls)
            return [row if row and row.error is None and isinstance(row.prediction, Mapping) else None for row in rows]

        first = None
        with contextlib.suppress(AppError):  # a plain program may reject the teacher's state
            for example in examples:
                if first := (await run([example], teacher, NO_METRIC))[0]:
                    break
        if first is not None and BOOTSTRAPPED in first.prediction:
            made: list[Any] = [row.prediction if row else {} for row in await run(examples, teacher, NO_METRIC)]
            return [
                _Attempt(one.get(SCORED, 1.0), self._as_proposed(one[BOOTSTRAPPED]), one.get(TRACED, ()))
                if one.get(BOOTSTRAPPED)
                else None
                for one in made
            ]
        return list(map(_plain_attempt, examples, await run(examples, evaluations.state({}), task.metric)))

    def _as_proposed(self, demo: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return the demo of a DSPy program's run in the form that this round's validators and DSPy read."""
        if not self._task.is_upgraded:
            return {name: {field: _coded(value) for field, value in part.items()} for name, part in demo.items()}
        # A bare predictor reads the file's top-level demos, and needs them flat.
        return {AUGMENTED: True, **demo[BARE]} if demo.keys() == {BARE} and self._task.predictors else demo

    def _failure(self, error: TaskError | None) -> RemoteError:
        cause = f": {hide_in_text(summarize(error))}" if error else ""
        return RemoteError(f"every run of {self._task.program!r} failed, so no demo was scored{cause}")


def _coded(value: Any) -> Any:
    """Return a value in the form of release 0.5, which accepts no nested ones."""
    parts = value if isinstance(value, list) else [value]
    return CODED + msgspec.json.encode(value).decode() if any(isinstance(one, dict | list) for one in parts) else value


def _plain_attempt(example: Mapping[str, Any], row: Row | None) -> _Attempt | None:
    if row is None:
        return None
    step = {"inputs": example, "outputs": row.prediction, "score": row.score}
    return _Attempt(row.score, {**row.prediction, **example}, [step])


def _outcome(row: Row) -> Outcome:
    if not abs(row.score) <= MAX_SCORE:
        raise InvalidInput(f"the metric returned {row.score:g}; scale it to at most {MAX_SCORE:g}")
    return float(row.score) if row.error is None else None


async def finishes(work: Awaitable[object], until: float) -> bool:
    """Await work, but cancel it at loop time `until`. Return whether it finished."""
    limit = asyncio.timeout_at(until)
    try:
        async with limit:
            await work
    except TimeoutError:
        if not limit.expired():
            raise
    return not limit.expired()
