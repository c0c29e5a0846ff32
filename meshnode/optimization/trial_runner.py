"""Creates the evaluations of an optimization, turns their rows into trials, and adds up what they have in common."""

from __future__ import annotations

import asyncio
import dataclasses
import heapq
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import msgspec

from meshnode.core.run_warnings import warn
from meshnode.core.serialization import pack
from meshnode.core.text.json_text import to_json
from meshnode.errors import AppError, InvalidInput
from meshnode.evaluation import failures
from meshnode.evaluation.batched import BatchedEvaluation
from meshnode.evaluation.conditions import UNRECORDED, Conditions, mixed
from meshnode.evaluation.coordinator import Settings
from meshnode.evaluation.dataset import original_of
from meshnode.evaluation.outage_handler import GoodExample, GoodExamples
from meshnode.evaluation.race_runner import slots_for
from meshnode.evaluation.results import Row, Spent, percent, plain
from meshnode.evaluation.run_writer import OpenRun
from meshnode.evaluation.scheduler.plan import SchedulerLimits
from meshnode.mesh import Mesh
from meshnode.optimization.demo_groups import Example
from meshnode.optimization.demo_kinds import fitting
from meshnode.optimization.demos.round_spec import BOOTSTRAPPED
from meshnode.optimization.demos.teacher_runs import teacher_keys, teacher_metric
from meshnode.optimization.in_process import LABELED_STEPS
from meshnode.optimization.pipeline.fit import JobBudget, bootstrap_factor
from meshnode.optimization.request import OptimizationRequest
from meshnode.optimization.results import merge_failures
from meshnode.optimization.score_scale import demo_threshold, real_scores
from meshnode.optimization.search_space import Candidate, Space, State, Trial
from meshnode.optimization.teacher_check import warn_of_failures
from meshnode.optimization.teacher_demos import contradicts, is_perfect, with_labels
from meshnode.optimization.teaching import batch_end
from meshnode.programs.nearest_demos import fixed_demos
from meshnode.programs.state_validation import MODEL, split_model

MAX_FEEDBACK, FEEDBACK_CHARACTERS = 16, 500  # per trial, and per example
MAX_COLLECTED_BYTES = 2 << 20  # of a teacher's demos, which repeat each step's context, and are in every checkpoint
HEDGE_SAMPLES = 4  # a batch can be as small as 8 examples


class RunRateLimiter:
    """Await an instance before each send: any `n` sends span at least `(n - 1) / rate` seconds.

    Only sends are spaced, retries included. A node may still run queued tasks in a burst, for example after building a
    program. Raises InvalidInput unless `rate` (runs per second) is positive.
    """

    def __init__(self, rate: float) -> None:
        if not rate > 0:
            raise InvalidInput(f"rate must be above 0 program runs a second, not {rate}")
        self._gap_s = 1.0 / rate
        self._next_at = -math.inf
        self._turn = asyncio.Lock()  # first come, first served

    async def __call__(self) -> None:
        """Wait for the next turn."""
        loop = asyncio.get_running_loop()
        async with self._turn:
            while (wait_s := self._next_at - loop.time()) > 0:  # noqa: ASYNC110 - timers can fire one tick early
                await asyncio.sleep(wait_s)
            # Measure from the actual send time, so that a delay is not followed by a burst.
            self._next_at = loop.time() + self._gap_s


class TrialRunner:
    """The evaluations of one run. on_change: called when one of them makes progress.

    spent: by the whole run.
    is_replayable: its requests must not depend on timing, because a job may replay them.
    """

    def __init__(
        self,
        mesh: Mesh,
        program: str,
        request: OptimizationRequest,
        run: OpenRun | None,
        run_id: str,
        pinned: Mapping[str, Any] | None,
        on_change: Callable[[], None],
        space: Space,
    ) -> None:
        self.spent: Spent | None = None
        self.is_replayable = request.in_process is not None
        self._scored = len(space.examples)  # the examples of a trial that is complete
        self._costs: list[dict[int, float]] = []  # of each evaluation
        self._mesh = mesh
        self._program = program
        self._request = request
        self._run = run
        self._run_id = run_id
        self._pinned = pinned
        self._on_change = on_change
        self._space = space
        self._rules = space.rules
        self._pace = RunRateLimiter(request.rate) if request.rate is not None else None
        self._good_examples: defaultdict[str, GoodExamples] = defaultdict(
            GoodExamples
        )  # by model: each has its outages
        self._conditions = Conditions()
        self._open: dict[BatchedEvaluation, State | None] = {}  # None: it does not run the program
        self._evaluated = 0
        self.cached = 0  # rows of closed evaluations that had a cached response

    def limit_scoring(self, examples: int) -> None:
        """Count a trial as complete once it has this many examples."""
        self._scored = examples

    def make_replayable(self) -> None:
        """Keep timing from deciding which requests are sent; see `is_replayable`."""
        self.is_replayable = True

    def settings(self, state: State, seed: int) -> Settings:
        """Return the settings that evaluate a state. With one seed, concurrent states would pick the same nodes."""
        request, limits = self._request, SchedulerLimits(hedge_samples=HEDGE_SAMPLES)
        # Hedged requests would waste the rate limit, and a job could not replay them.
        may_hedge = self._pace is None and not self.is_replayable
        return Settings(
            local=None if request.in_process is None else request.in_process.run,
            metric=request.metric,
            distributed=request.distributed,
            state=to_json(state) if state else None,
            pinned=self._pinned,
            tags=request.tags,
            task_timeout_s=request.task_timeout_s,
            retry_timeouts=False,
            # Earlier releases stored the rows whose judge in this process ran out of budget as failed.
            retry_failed=callable(request.metric),
            wait_out_outages=request.wait_out_outages,
            outage_wait_s=failures.SEARCH_OUTAGE_WAIT_S,
            keep_results=False,
            run_id=self._run_id,
            limits=limits if may_hedge else dataclasses.replace(limits, hedge_factor=0.0),
            seed=request.seed + seed,
            pace=self._pace,
            good_examples=self._good_examples[str(state.get(MODEL))],
            cache=request.target is None and len(request.models) < 2,  # a cached response would hide its cost
        )

    async def open(
        self,
        slot: int | None,
        state: State,
        examples: Sequence[Mapping[str, Any]],
        *,
        is_final: bool = False,
        is_program: bool = True,
        **changes: Any,
    ) -> BatchedEvaluation:
        """Return a state's evaluation with its stored rows; `close` it afterwards.

        slot: the trial number under which its rows are stored, if any. is_final: see `BatchedEvaluation.load`.
        is_program: False if its rows are not program runs. changes: to its settings.
        """
        settings = msgspec.structs.replace(self.settings(state, slot or 0), **changes)
        run = None if slot is None else self._run
        evaluation = BatchedEvaluation(self._mesh, self._program, examples, settings, run, slot or 0)
        await evaluation.load(is_final=is_final)
        good = next((examples[row.index] for row in evaluation.rows.values() if row.error is None), None)
        good_examples = settings.good_examples
        if is_program and good is not None and good_examples is not None and not good_examples:
            own_state = split_model(settings.state)[0]
            good_examples.append(GoodExample(good, pack(dict(good)), own_state, None, original_of(good)))
        evaluation.on_change.append(lambda: self._changed(evaluation))
        self._costs.append(evaluation.costs)
        self._open[evaluation] = state if is_program else None
        return evaluation

    async def open_trial(self, number: int | None, candidate: Candidate, **options: Any) -> BatchedEvaluation:
        """Return the evaluation that scores a candidate, or that collects its demos. options: see `open`."""
        state = candidate.state
        request = self._request
        if not candidate.collect:
            return await self.open(number, state, self._space.examples, **options)
        if self._space.traced:
            state = state | teacher_keys(request.metric, fixed_demos(state))
            probes = GoodExamples()  # a copy, because other trials cannot score a teacher's response
            probes.extend(self._good_examples[str(state.get(MODEL))])
            options["good_examples"] = probes
            if request.in_process is None:
                options["metric"] = teacher_metric(request.metric)
        examples = [self._space.demos[index] for index in candidate.collect]
        return await self.open(number, state, examples, keep_results=True, **options)

    def close(self, evaluation: BatchedEvaluation) -> None:
        """Record an evaluation's conditions, except the variables that its state sets."""
        if (state := self._open.pop(evaluation)) is None:
            return
        own = state.get("variables") or ()
        self._evaluated += evaluation.evaluated
        self.cached += sum(row.cached for row in evaluation.rows.values())
        for _, row in sorted(evaluation.rows.items()):
            facts = (UNRECORDED,) if row.facts is None else row.facts
            self._conditions.add(one for one in facts if one[0] != "variables" or one[1] not in own)

    async def price(
        self, state: State, examples: Sequence[Mapping[str, Any]], *, demos: int, shows_labeled: bool, job: JobBudget
    ) -> float:
        """Return the dollars that a run of this state may cost, or 0 if that is unknown. Stores nothing.

        demos, shows_labeled: see `bootstrap_factor`.
        """
        settings = msgspec.structs.replace(self.settings(state, 0), cache=False)
        priced = BatchedEvaluation(self._mesh, self._program, examples, settings)
        priced.on_change.append(lambda: self._changed(priced))
        usd = await self._cost_of(priced)
        job.add_priced(priced)
        return usd / len(examples) * bootstrap_factor(priced, demos, shows_labeled=shows_labeled)

    async def try_once(self, state: State, example: Mapping[str, Any]) -> None:
        """Run a state on one example, for its warnings. Stores nothing."""
        single = BatchedEvaluation(self._mesh, self._program, [example], self.settings(state, 0))
        single.on_change.append(lambda: self._changed(single))
        await self._cost_of(single)

    async def try_teacher(self, teacher: Candidate, number: int) -> tuple[Row | None, float]:
        """Return the row and the dollars of a teacher's uncached run on one of its examples. Stores nothing."""
        single = msgspec.structs.replace(teacher, collect=(teacher.collect[number % len(teacher.collect)],))
        evaluation = await self.open_trial(None, single, cache=False, wait_out_outages=False, outage_wait_s=0.0)
        try:
            usd = await self._cost_of(evaluation)
        finally:
            self.close(evaluation)
        return evaluation.rows.get(0), usd

    async def collect(self, evaluation: BatchedEvaluation, earlier: Sequence[Trial]) -> range:
        """Run a teacher, and return the indexes of its rows. That of the user stops once it has enough demos."""
        total = len(evaluation.examples)
        teaching = self._space.teaching
        wanted = total if teaching is None else teaching.wanted(self._space.max_demos)
        rows: list[Row] = []
        end = batch_end(0, wanted, total)
        while end > len(rows):
            await evaluation.run(range(end))
            rows = [evaluation.rows[index] for index in range(end)]
            end = batch_end(end, wanted - len(self._demos(evaluation.examples, rows, earlier)), total)
        if teaching is not None:
            warn_of_failures(rows)
        return range(end)

    async def _cost_of(self, priced: BatchedEvaluation) -> float:
        """Run all examples of an evaluation, and return their dollars."""
        before = self.spent
        with suppress(AppError):  # the state's trial reports it
            await priced.run(range(len(priced.examples)))
        usd = 0.0 if self._request.in_process else sum(priced.costs.values())
        if self.spent is not None and (self._request.in_process or callable(self._request.metric)):
            usd = max(usd, self.spent.usd - (before.usd if before else 0.0))  # rows lack a judge in this process
        return usd

    def slots(self) -> int:
        """Return the number of worker slots that can run the program."""
        return slots_for(self._mesh, self._program, self._request.tags)

    def has_called(self, model: str) -> bool:
        """Return whether a closed evaluation has sent a request to this model."""
        return model in self._conditions.describe().get("models", ())

    def mixed(self) -> list[str]:
        """Return the conditions that have changed."""
        return mixed(self._conditions.describe())

    @property
    def counted(self) -> Spent | None:
        """The spending that the reserve goes by. For a job it includes replayed responses, unlike the records."""
        if self.is_replayable and self._request.in_process is None:
            return Spent(math.fsum(usd for costs in self._costs for usd in costs.values()), 0, 0, 0)
        return self.spent

    @property
    def evaluated(self) -> int:
        """The program runs so far, excluding resumed ones."""
        opened = [one for one, state in self._open.items() if state is not None]
        running = (batch.done for one in opened for batch in one.running.values())
        return self._evaluated + sum(one.evaluated for one in opened) + sum(running)

    @property
    def waiting(self) -> str | None:
        """Why rows are slow, if that is known."""
        return next((batch.waiting for one in self._open for batch in one.running.values() if batch.waiting), None)

    def trial(
        self,
        number: int,
        candidate: Candidate,
        evaluation: BatchedEvaluation,
        indexes: Iterable[int],
        earlier: Sequence[Trial] = (),
    ) -> Trial:
        """Summarize an evaluation's rows with these indexes. earlier: trials that show the metric's scale."""
        rows = [evaluation.rows[index] for index in sorted(indexes)]
        errors = [_feedback(row) for row in rows if row.error is not None]
        worst = heapq.nsmallest(MAX_FEEDBACK, filter(_feedback, rows), key=lambda row: row.score)
        costs = [evaluation.costs[row.index] for row in rows if row.index in evaluation.costs]
        excluded = [(evaluation.costs if row.cached else evaluation.judge_costs).get(row.index, 0.0) for row in rows]
        marks_failures = self._rules.any_scale and not candidate.collect
        solved = self._solved(evaluation.examples, rows, earlier) if candidate.collect else {}
        return Trial(
            number=number,
            candidate=candidate,
            score=percent(sum(row.score for row in rows), len(rows)),
            examples=len(rows),
            failed=len(errors),
            demos=list(solved.values()),
            sources=[candidate.collect[index] for index in solved]
            if self._space.traced or self._space.teaching
            else [],
            error=errors[0] if errors else "",
            failures=merge_failures({error: 1} for error in errors),
            dropped=not candidate.collect and len(rows) < self._scored,
            scores={} if candidate.collect else {row.index: row.score for row in rows},
            feedback={} if candidate.collect else {row.index: _feedback(row)[:FEEDBACK_CHARACTERS] for row in worst},
            cost_usd=round(math.fsum(costs), 9) if costs else None,
            excluded_usd=round(math.fsum(excluded), 9),
            excluded=sum(row.cached and row.error is None for row in rows),
            spent_usd=None if self.spent is None else self.spent.usd,
            failed_indexes=[row.index for row in rows if row.error is not None and marks_failures],
        )

    def _solved(
        self, examples: Sequence[Example], rows: Sequence[Row], earlier: Sequence[Trial]
    ) -> dict[int, dict[str, Any]]:
        """Return those of `_demos` that a trial can store. Warns if there are none."""
        demos = self._demos(examples, rows, earlier)
        if not demos:
            threshold = self._threshold(rows, earlier)
            lacking = ", and steps without labels get none" if self._space.teaches_first else ""
            how = "was fully right" if _successes(rows, threshold) else f"scored {threshold:g}"
            if not any(row.score for row in rows):
                how = "succeeded"
            warn(f"none of the teacher's predictions {how}, so all demos are labeled examples{lacking}")
        if self._space.traced and (stored := fitting(list(demos.values()), MAX_COLLECTED_BYTES)):
            return {index: demo for index, demo in demos.items() if demo in stored}
        return demos

    def _threshold(self, rows: Sequence[Row], earlier: Sequence[Trial]) -> float:
        """Return the score from which one of a teacher's runs is a success."""
        if self._request.threshold is not None:
            return self._request.threshold
        scores = [row.score for row in rows if row.error is None]
        if self._space.traced and set(scores) <= {0, 1}:  # given a trace, a DSPy metric of any scale may be a bool
            earlier = ()
        return demo_threshold(scores, real_scores(earlier)) if self._rules.any_scale else 1.0

    def _demos(
        self, examples: Sequence[Example], rows: Sequence[Row], earlier: Sequence[Trial]
    ) -> dict[int, dict[str, Any]]:
        """Return the demos of a teacher's successful runs, by row."""
        scores = [row.score for row in rows if row.error is None]
        is_protected = self._rules.protects_runs and self._request.threshold is None
        demos = {}
        for row in _successes(rows, self._threshold(rows, earlier)):
            may_differ = not is_protected or is_perfect(row.score, scores)
            if (demo := self._demo(examples[row.index], row.prediction, may_differ=may_differ)) is not None:
                demos[row.index] = plain(demo)
        return demos

    def _demo(self, example: Example, response: Mapping[str, Any], *, may_differ: bool) -> Mapping[str, Any] | None:
        """Return a run's demo, which is flat unless the program has several predictors; see `teacher_demos`."""
        fields = self._space.fields
        labeled = fields.as_demo(example)
        if self._request.in_process is not None and not may_differ:
            steps = self._request.in_process.steps_of(response)
            if (corrected := with_labels(steps, example, fields)) is None:
                return None
            return {**labeled, **response, LABELED_STEPS: [name for name in steps if corrected[name] != steps[name]]}
        if BOOTSTRAPPED not in response:
            return {**labeled, **response} if may_differ or not contradicts(response, example, fields.outputs) else None
        parts = response[BOOTSTRAPPED] if may_differ else with_labels(response[BOOTSTRAPPED], example, fields)
        if parts is None or len(self._space.traced) > 1:
            return parts
        return {**labeled, **next(iter(parts.values()))}

    def _changed(self, evaluation: BatchedEvaluation) -> None:
        totals = [self.spent, *(batch.spent for batch in evaluation.running.values())]  # each is that of the whole run
        if evaluation.last is not None:
            totals.append(evaluation.last.spent)
        if self._request.in_process is not None:
            totals.append(self._request.in_process.spent())
        self.spent = max(filter(None, reversed(totals)), key=lambda spent: (spent.calls, spent.usd), default=None)
        self._on_change()


def _successes(rows: Sequence[Row], threshold: float) -> list[Row]:
    return [
        row
        for row in rows
        if row.error is None and row.score >= threshold and isinstance(row.prediction, Mapping)
        if row.prediction.get(BOOTSTRAPPED, True)  # None if it called no predictor
    ]


def _feedback(row: Row) -> str:
    return row.feedback if row.error is None else f"{row.error.type}: {row.error.message}"
