"""Generates and scores demo candidates on this node's workers.

A candidate is an example plus the program's outputs if the metric accepted them, or otherwise the bare example. For a
DSPy program, BootstrapFewShot builds one from each example's trace, with a demo per predictor
(`meshnode.integrations.dspy.demos`).
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import statistics
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any, TypeAlias

import msgspec

from consensus.selection.candidates import Merged, demo_error
from consensus.selection.choice import Chooser
from consensus.selection.scores import SCALE, to_fixed
from meshnode.core.serialization import pack, unpack
from meshnode.core.text.json_text import to_common_json
from meshnode.core.text.redaction import hide_in_text
from meshnode.errors import Closed, MeshError, Overloaded, RemoteError
from meshnode.evaluation.scheduler.messages import RunTask, TaskReply
from meshnode.mesh import Mesh
from meshnode.optimization.demo_groups import group_demos
from meshnode.optimization.demos.coverage import Coverage
from meshnode.optimization.demos.estimate import ATTEMPTS_PER_CANDIDATE, PROBE_RUNS, search_budget
from meshnode.optimization.demos.provenance import consistent_with, encode_demo
from meshnode.optimization.demos.round_spec import BOOTSTRAP, BOOTSTRAPPED, MAX_SCORED, TRACED, RoundSpec, split
from meshnode.optimization.demos.set_search import Run, SetSearch
from meshnode.optimization.demos.trace import LABELED, trace_of
from meshnode.programs.state_validation import split_model
from meshnode.programs.tasks.observation import TaskOptions

MIN_CONCURRENCY = 4  # concurrent tasks, unless the node has more slots
BUSY_S = 0.05

#: A run's score from 0 to SCALE, or None if it failed.
Outcome: TypeAlias = int | None
#: (candidates, runs, record): calls `record(run, outcome)` for each run.
Scorer: TypeAlias = Callable[[Sequence[Merged], Sequence[Run], Callable[[Run, Outcome], None]], Awaitable[None]]


class CandidateRunner:
    """Runs the program for one round, on this node or on `node_id`.

    source, held_out: the indices of the examples that may become demos, and of the others.
    scored: the examples that scoring runs refer to.
    advanced: called with the finished fraction of the search.
    has_scored: a scoring run succeeded. is_cut_short: the search ran out of time. error: that of the last failed run.
    """

    def __init__(self, mesh: Mesh, task: RoundSpec, node_id: str | None = None) -> None:
        self._mesh = mesh
        self._task = task
        self._node_id = node_id or mesh.me.node_id
        self._concurrency = max(MIN_CONCURRENCY, mesh.me.slots)
        self._gate = asyncio.Semaphore(self._concurrency)
        self._base: dict[str, Any] = msgspec.json.decode(task.state) if task.state else {}
        self._runs: dict[Run, asyncio.Task[Outcome]] = {}
        self._finished, self._busy_s = 0, 0.0
        self.examples: list[Mapping[str, Any]] = unpack(task.train)
        self.source, self.held_out = split(self.examples, task.round_id)
        self.scored = [self.examples[one] for one in dict.fromkeys([*self.held_out, *self.source])][:MAX_SCORED]
        self.advanced: Callable[[float], None] = lambda _fraction: None
        self.has_scored = self.is_cut_short = False
        self.error = ""

    def close(self) -> None:
        """Cancel the scoring runs in flight."""
        for task in self._runs.values():
            task.cancel()

    def failure(self) -> RemoteError:
        """Return the error for a selection in which every run failed."""
        return RemoteError(f"every run of {self._task.program!r} failed, so no demo was scored: {self.error}")

    def expected_s(self, runs: int) -> float:
        """Return how long this node would take for so many runs, at its pace so far."""
        return self._busy_s / max(1, self._finished) * math.ceil(runs / self._concurrency)

    async def probe(self, k: int) -> float | None:
        """Return the seconds that a run with k demos takes, or None if all of a few runs fail."""
        state = {**self._base, "demos": [self.examples[index] for index in self.source[:k]]}
        replies = await asyncio.gather(
            *(self._run_task(self.examples[index], state, self._task.metric) for index in self.held_out[:PROBE_RUNS])
        )
        seconds = [reply.seconds for reply in replies if reply is not None]
        return statistics.median(seconds) if seconds else None

    async def run(self, example: Mapping[str, Any], demos: Sequence[Any]) -> tuple[Mapping[str, Any] | None, float]:
        """Run the program, and return its prediction and score, or None and 0.0 if it failed."""
        state = {**self._base, "demos": list(demos)} if demos else self._base
        reply = await self._run_task(example, state, self._task.metric)
        if reply is None or reply.score is None:
            return None, 0.0
        prediction = unpack(reply.prediction)
        return (prediction if isinstance(prediction, Mapping) else None), reply.score

    async def demos(self, indices: Iterable[int], limit: int, until: float) -> list[tuple[bytes, bytes]]:
        """Return a limited number of diverse (demo, trace) pairs: successful runs first, then bare examples."""
        share = list(indices)
        groups = await asyncio.to_thread(group_demos, [self.examples[index] for index in share], limit)
        order = [share[one] for one in groups.by_rank()[: ATTEMPTS_PER_CANDIDATE * limit]]
        good: dict[int, tuple[bytes, bytes]] = {}
        run = self._attempts([self.examples[index] for index in order])

        async def one(index: int) -> None:
            example = self.examples[index]
            made = await run(example)
            if made is not None:
                demo, steps = made
                good[index] = (encode_demo(demo), trace_of(steps))

        async def run_all() -> None:
            if order:
                await one(order[0])  # also detects whether this is a DSPy program
            await asyncio.gather(*(one(index) for index in order[1:]))

        await _finishes(run_all(), until)
        found = [
            good.get(index) or (encode_demo(self.examples[index]), LABELED)
            for index in sorted(order, key=lambda i: i not in good)
        ]
        return [pair for pair in dict.fromkeys(found) if demo_error(pair[0]) is None][:limit]

    async def scores(
        self, merged: Sequence[Merged], chooser: Chooser, until: float, nodes: int = 1, scorer: Scorer | None = None
    ) -> tuple[int, ...]:
        """Search for the best set until loop time `until`, and return each candidate's score (see `set_search`).

        scorer: makes the runs on so many nodes; by default this node makes them all. Failed runs score 0. A candidate
        that contradicts the training set is never shown, and scores 0.
        """
        budget = search_budget(len(self.examples), nodes, self._task.runs)
        search = await asyncio.to_thread(self._search, merged, chooser, budget)
        outcomes: dict[Run, Outcome] = {}
        done = 0

        def record(run: Run, outcome: Outcome) -> None:
            nonlocal done
            outcomes[run] = outcome
            self.has_scored |= outcome is not None
            done += 1
            self.advanced(done / budget)

        while runs := await asyncio.to_thread(search.wanted):
            outcomes.clear()
            self.is_cut_short = not await _finishes((scorer or self._score_here)(merged, runs, record), until)
            if self.is_cut_short:
                for run in runs:
                    if run not in outcomes and run in self._runs and self._runs[run].done():
                        record(run, self._runs[run].result())
            search.add({run: (outcomes[run] or 0) / SCALE for run in runs if run in outcomes})
            if self.is_cut_short or not self.has_scored:
                self.close()
                break
        self.advanced(1.0)
        found = await asyncio.to_thread(search.scores)
        return tuple(to_fixed(found.get(position, 0.0)) for position in range(len(merged)))

    async def outcomes(self, merged: Sequence[Merged], runs: Sequence[Run]) -> list[Outcome]:
        """Return this node's outcomes of scoring runs. Each is made once, and goes on if its requester gives up."""
        tasks = [self._started(merged, run) for run in runs]
        if pending := [task for task in tasks if not task.done()]:
            await asyncio.wait(pending)
        if any(task.cancelled() for task in tasks):
            raise Closed("this node has stopped scoring")
        return [task.result() for task in tasks]

    async def _score_here(
        self, merged: Sequence[Merged], runs: Sequence[Run], record: Callable[[Run, Outcome], None]
    ) -> None:
        for run, outcome in zip(runs, await self.outcomes(merged, runs), strict=True):
            record(run, outcome)

    def _started(self, merged: Sequence[Merged], run: Run) -> asyncio.Task[Outcome]:
        async def outcome() -> Outcome:
            demos = [msgspec.json.decode(merged[position].demo) for position in run.demos]
            reply = await self._run_task(self.scored[run.example], {**self._base, "demos": demos}, self._task.metric)
            return None if reply is None or reply.score is None else to_fixed(reply.score)

        if run not in self._runs:
            self._runs[run] = asyncio.get_running_loop().create_task(outcome())
        return self._runs[run]

    def _search(self, merged: Sequence[Merged], chooser: Chooser, budget: int) -> SetSearch:
        is_true = consistent_with(self.examples)
        eligible = [position for position, one in enumerate(merged) if is_true(one.demo)]
        coverage = Coverage([msgspec.json.decode(one.demo) for one in merged], self.scored)
        return SetSearch(chooser, coverage, eligible, len(self.scored), budget, self._task.round_id)

    def _attempts(self, share: Sequence[Mapping[str, Any]]) -> Callable[[Mapping[str, Any]], Any]:
        """Return a function that maps an example to (demo, steps), or to None if the run scores too low."""
        task = self._task
        wanted = {"metric": task.metric, "threshold": task.threshold, "labelled": share[: task.labelled]}
        bootstraps: bool | None = None  # whether it is a DSPy program; None until the first run

        async def attempt(example: Mapping[str, Any]) -> tuple[Mapping[str, Any], Sequence[Mapping[str, Any]]] | None:
            nonlocal bootstraps
            if bootstraps is not False:
                reply = await self._run_task(example, {**self._base, BOOTSTRAP: wanted}, None)
                answer = unpack(reply.prediction) if reply is not None else {}
                if bootstraps is None:
                    bootstraps = isinstance(answer, Mapping) and BOOTSTRAPPED in answer
                if bootstraps:
                    demo = answer.get(BOOTSTRAPPED)
                    steps = answer.get(TRACED)
                    return (demo, steps if isinstance(steps, list) else ()) if isinstance(demo, Mapping) else None
            prediction, score = await self.run(example, ())
            good = bool(score) if task.threshold is None else score >= task.threshold
            if prediction is None or not good:
                return None
            return {**prediction, **example}, [{"inputs": example, "outputs": prediction, "score": score}]

        return attempt

    async def _run_task(
        self, example: Mapping[str, Any], state: Mapping[str, Any], metric: str | None
    ) -> TaskReply | None:
        """Run a task and return the reply, or None if the run failed."""
        loop = asyncio.get_running_loop()
        async with self._gate:  # before anything is encoded: thousands may wait here
            data, model = split_model(to_common_json(state, str) if state else None)
            message = RunTask(self._task.program, pack(dict(example)), data, metric, self._task.task_timeout_s)
            if model:
                message = msgspec.structs.replace(message, options=TaskOptions(model))
            started = loop.time()
            while True:
                try:
                    reply = await self._mesh.request(self._node_id, message, timeout_s=self._task.task_timeout_s + 5)
                except Overloaded as error:  # busy with other work, which is not a failure of this run
                    await asyncio.sleep(max(error.retry_after_s, BUSY_S))
                except MeshError as error:
                    if not error.retry_after_s:
                        self.error = hide_in_text(str(error))
                        return None
                    await asyncio.sleep(error.retry_after_s)  # the node is starting or draining
                else:
                    self._finished += 1
                    self._busy_s += loop.time() - started
                    if reply.error is None:
                        return reply
                    self.error = hide_in_text(f"{reply.error.type}: {reply.error.message}").partition("\n")[0]
                    return None


async def _finishes(work: Awaitable[None], until: float) -> bool:
    """Await work, but cancel it at loop time `until`. Return whether it finished."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout_at(until):
            await work
            return True
    return False
