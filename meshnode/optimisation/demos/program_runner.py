"""Generates and scores demo candidates on this node's workers.

A candidate is an example plus the program's outputs if the metric accepted them, or otherwise the bare example. For a
DSPy program, BootstrapFewShot builds one from each example's trace, with a demo per predictor
(`meshnode.integrations.dspy.demos`).
"""

from __future__ import annotations

import asyncio
import random
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import msgspec

from consensus.selection.candidates import Merged, demo_error
from consensus.selection.scores import to_fixed
from meshnode.core.serialization import pack, unpack
from meshnode.core.text.json_text import to_common_json
from meshnode.errors import MeshError, Overloaded
from meshnode.evaluation.scheduler.messages import RunTask, TaskReply
from meshnode.mesh import Mesh
from meshnode.optimisation.demos.estimate import ATTEMPTS_PER_CANDIDATE
from meshnode.optimisation.demos.provenance import consistent_with, encode_demo
from meshnode.optimisation.demos.round_spec import BOOTSTRAP, BOOTSTRAPPED, TRACED, RoundSpec, split
from meshnode.optimisation.demos.scoring_contexts import contexts
from meshnode.optimisation.demos.successive_halving import ScoreEstimates, Stage, stages
from meshnode.optimisation.demos.trace import LABELLED, trace_of

MIN_CONCURRENCY = 4  # concurrent tasks, unless the node has more slots
BUSY_S = 0.05


class CandidateRunner:
    """Runs the program for one round. `source` and `held_out` index the examples used for demos and for scoring.

    advanced: called with (done, total) after each scoring run. seed: seeds the scoring runs.
    """

    def __init__(self, mesh: Mesh, task: RoundSpec) -> None:
        self._mesh = mesh
        self._task = task
        self._gate = asyncio.Semaphore(max(MIN_CONCURRENCY, mesh.me.slots))
        self._base: dict[str, Any] = msgspec.json.decode(task.state) if task.state else {}
        self.examples: list[Mapping[str, Any]] = unpack(task.train)
        self.source, self.held_out = split(self.examples, task.round_id)
        self.seed = task.round_id
        self.advanced: Callable[[int, int], None] = lambda _done, _of: None

    async def run(self, example: Mapping[str, Any], demos: Sequence[Any]) -> tuple[Mapping[str, Any] | None, float]:
        """Run the program, and return its prediction and score, or None and 0.0 if it failed."""
        state = {**self._base, "demos": list(demos)} if demos else self._base
        reply = await self._run_task(example, state, self._task.metric)
        if reply is None or reply.score is None:
            return None, 0.0
        prediction = unpack(reply.prediction)
        return (prediction if isinstance(prediction, Mapping) else None), reply.score

    async def demos(self, indices: Iterable[int], limit: int, seed: str, until: float) -> list[tuple[bytes, bytes]]:
        """Return a limited number of (demo, trace) pairs: successful runs first, then bare examples."""
        order = sorted(indices)
        random.Random(seed).shuffle(order)
        order = order[: ATTEMPTS_PER_CANDIDATE * limit]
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

        await _all_until([run_all()], until)
        found = [
            good.get(index) or (encode_demo(self.examples[index]), LABELLED)
            for index in sorted(order, key=lambda i: i not in good)
        ]
        return [pair for pair in dict.fromkeys(found) if demo_error(pair[0]) is None][:limit]

    async def scores(self, merged: Sequence[Merged], shown: int, until: float) -> tuple[int, ...]:
        """Return each candidate's mean score over the runs that included it, in random groups of `shown`.

        Failed runs score 0 and unfinished runs are ignored. A candidate scores 0 if it has no runs or contradicts the
        training set. Poor candidates get fewer runs; see `successive_halving`.
        """
        is_true = consistent_with(self.examples)
        left = [position for position, one in enumerate(merged) if is_true(one.demo)]
        demos = {position: msgspec.json.decode(merged[position].demo) for position in left}
        plan, estimates = self.plan(len(left), shown), ScoreEstimates()
        scores: defaultdict[int, list[float]] = defaultdict(list)
        done, total = 0, sum(stage.runs for stage in plan)

        async def one(index: int, positions: Sequence[int]) -> None:
            nonlocal done
            _, score = await self.run(self.examples[index], [demos[position] for position in positions])
            for position in positions:
                scores[position].append(score)
            done += 1
            self.advanced(done, total)

        for number, stage in enumerate(plan):
            if number and asyncio.get_running_loop().time() >= until:
                break
            left = estimates.best(left, stage.candidates)
            drawn = contexts(len(left), shown, self.held_out, stage.runs, self.seed + "/" * number)
            # Block by block, so that a time-out leaves all candidates with about as many runs.
            await _all_until([one(index, [left[each] for each in group]) for index, group in drawn], until)
            estimates.add_stage(scores)
            scores.clear()
        return tuple(to_fixed(estimates.of(position)) for position in range(len(merged)))

    def plan(self, candidates: int, shown: int) -> list[Stage]:
        """Return the successive halving stages for scoring the candidates."""
        return stages(candidates, shown, len(self.held_out), self._task.runs)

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
        """Run a task on a local worker and return the reply, or None if the run failed."""
        async with self._gate:  # before anything is encoded: thousands may wait here
            data = to_common_json(state, str) if state else None
            message = RunTask(self._task.program, pack(dict(example)), data, metric, self._task.task_timeout_s)
            while True:
                try:
                    reply = await self._mesh.request(
                        self._mesh.me.node_id, message, timeout_s=self._task.task_timeout_s + 5
                    )
                except Overloaded as error:  # busy with other work, which is not a failure of this run
                    await asyncio.sleep(max(error.retry_after_s, BUSY_S))
                except MeshError as error:
                    if not error.retry_after_s:
                        return None
                    await asyncio.sleep(error.retry_after_s)  # this node is starting or draining
                else:
                    return None if reply.error is not None else reply


async def _all_until(work: Sequence[Any], until: float) -> None:
    """Run everything concurrently, and cancel the rest at loop time `until`."""
    tasks = [asyncio.ensure_future(one) for one in work]
    try:
        async with asyncio.timeout_at(until):
            await asyncio.gather(*tasks)
    except TimeoutError:
        pass
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
