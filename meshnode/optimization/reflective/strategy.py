"""The `gepa` strategy. Each child that GEPA validates is a trial; everything between two trials is a side run.

Half of the time, a step's parent is the best trial so far. Otherwise it comes from GEPA's Pareto front: the candidates
that are best on at least one example.
"""

from __future__ import annotations

import math
import random
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol

from meshnode.core.run_warnings import warn_of_outcome
from meshnode.core.text.counts import counted
from meshnode.errors import InvalidInput
from meshnode.evaluation.results import Row
from meshnode.optimization import mutation
from meshnode.optimization.reflective import MINIBATCH, WIDTH, Messages
from meshnode.optimization.score_scale import real_scores, tops_out_at_one
from meshnode.optimization.search_space import Candidate, Space, State, Trial, best_of
from meshnode.optimization.strategies import Overhead
from meshnode.programs.nearest_demos import fixed_demos
from meshnode.programs.state_validation import MODEL

if TYPE_CHECKING:
    from meshnode.optimization.reflective.adapter import GepaThread, Texts
    from meshnode.optimization.reflective.reflection_tasks import Reflection

PATIENCE = 10
PATIENCE_AT_ONE = 2  # if every score so far is 1, which is probably perfect
DRAWS = 4  # further states to start from, if there are listed instructions or variables
STEPS_PER_TRIAL = 1.2  # not every step has a promising child
TEMPLATE_TOKENS, INSTRUCTION_TOKENS = 400, 500  # a reflection's fixed text with the feedback, and a typical response
ONLY = "instructions"  # GEPA's name for the instructions of a program with one prompt


class SideRunner(Protocol):
    """Does the work between two trials; see `side_runs.SideRuns`."""

    prompt_template: Messages | None

    async def instructions_of(self, state: State) -> str | dict[str, str] | None:
        """Return the program's instructions in a state, if they can be read."""

    async def evaluate(
        self, batches: Sequence[tuple[State, Sequence[Mapping[str, Any]]]], *, traced: bool
    ) -> list[list[Row]]:
        """Return the rows of each state on its examples."""

    async def reflect(
        self, reflections: Sequence[Reflection], model: str | None, fields: Mapping[str, Any]
    ) -> list[str | None]:
        """Return each reflection's response, or None if it failed."""


class Gepa:
    """Rewrites instructions by reflecting on training examples. It starts from the best demos, model and variables.

    reflection_model: the mesh model that writes instructions; by default the one that the program calls.
    max_tokens: limits each of its responses.
    width: the proposals in each step. minibatch: the examples that each one reflects on.
    patience: a search ends after this many steps without a promising proposal. The next model's turn follows, if any.
    """

    races = False  # the Pareto front needs every score

    def __init__(
        self,
        space: Space,
        rng: random.Random,
        *,
        reflection_model: str | None = None,
        max_tokens: int | None = None,
        width: int = WIDTH,
        minibatch: int = MINIBATCH,
        patience: int = PATIENCE,
    ) -> None:
        self._counts = {"width": width, "minibatch": minibatch, "patience": patience}
        self._fields = {} if max_tokens is None else {"max_tokens": max_tokens}
        for name, count in (self._counts | self._fields).items():
            if not isinstance(count, int) or count < 1:
                raise InvalidInput(f"strategy 'gepa': {name} is {count!r}; give an integer of 1 or more")
        if not isinstance(reflection_model, str | None):
            raise InvalidInput(f"strategy 'gepa': reflection_model is {reflection_model!r}; give a model's name")
        if not space.demos:
            raise InvalidInput("strategy 'gepa' reflects on training examples; give a train set that is not empty")
        given = space.base.get("instructions") or ""
        texts = given.values() if isinstance(given, Mapping) else [given]
        if not all(isinstance(text, str) for text in texts):
            raise InvalidInput("strategy 'gepa': the base's instructions must be a string, or an object of strings")
        self._space, self._rng, self.reflection_model = space, rng, reflection_model
        self._side_runs: SideRunner | None = None
        self._has_started = False
        self._trials: list[Trial] = []
        self._searched_models: set[str | None] = set()
        self._reflections = 0
        self._has_child = False
        # The current search:
        self._thread: GepaThread | None = None
        self._pool: list[Trial] = []  # its validated candidates, in GEPA's order
        self._first: Texts = {}
        self._has_predictors = False

    def attach(self, side_runs: SideRunner) -> None:
        """Receive the means to run minibatches and reflections."""
        self._side_runs = side_runs

    def close(self) -> None:
        """End the current search."""
        if self._thread is not None:
            self._thread.close()
            self._thread = None

    def overhead(self, trials: int) -> Overhead:
        """Estimate the minibatches and reflections behind this many trials."""
        minibatch = self._counts["minibatch"]
        width = max(1, min(self._counts["width"], len(self._space.demos) // minibatch))
        proposals = round(trials * STEPS_PER_TRIAL * width)
        written = min(INSTRUCTION_TOKENS, self._fields.get("max_tokens", INSTRUCTION_TOKENS))
        return Overhead(
            program_runs=2 * minibatch * proposals,
            requests=proposals,
            model=self.reflection_model or "",
            prompt_tokens=TEMPLATE_TOKENS + written,
            completion_tokens=written,
            examples_shown=minibatch,
            instruction_tokens=written,
        )

    def learn(self, trials: Sequence[Trial]) -> None:
        """Record the starting points, or pass a child's scores to GEPA."""
        self._trials += trials
        if self._thread is not None:
            [child] = trials
            self._pool.append(child)
            if self._is_final(child):
                self.close()
            else:
                self._thread.respond(self._scores_of(child))

    async def propose(self) -> Sequence[Candidate]:
        """Return the starting points, and then one child at a time."""
        assert self._side_runs is not None, "the optimizer attaches its side runs first"
        if not self._has_started:
            self._has_started = True
            if starts := self._starts():
                return starts
        while thread := self._thread or await self._begin_search(self._side_runs):
            if (child := await self._next_child(thread, self._side_runs)) is not None:
                self._has_child = True
                return [child]
            self.close()
        if self._reflections and not self._has_child:
            warn_of_outcome(
                f"after {counted(self._reflections, 'reflection')}, no proposed instructions had improved on their "
                "minibatch, so none became a trial; try another reflection model, or more feedback from the metric"
            )
        return []

    def _starts(self) -> list[Candidate]:
        count = DRAWS if self._space.instructions or self._space.variables else 0
        free = mutation.starting_candidates(self._space, self._rng)
        return free + [Candidate(mutation.draw(self._space, self._rng), note="drawn") for _ in range(count)]

    def _is_final(self, trial: Trial) -> bool:
        is_all_ones = set(self._scores_of(trial)) == {1.0}
        return trial.meets_target or (is_all_ones and self._perfect_score(trial) == 1)

    def _perfect_score(self, trial: Trial) -> float:
        if not self._space.rules.any_scale:
            return 1.0 if max(self._scores_of(trial)) <= 1 else math.inf
        return 1.0 if tops_out_at_one(real_scores(self._trials)) else math.inf

    def _next_parent(self) -> Trial | None:
        """Return the best trial on a model that has had no search, and that could still become the result."""
        best = best_of(self._trials)
        trials = [one for one in self._trials if one.candidate.state.get(MODEL) not in self._searched_models]
        if best.meets_target:
            trials = [one for one in trials if (one.usd_per_1000 or 0.0) < (best.usd_per_1000 or 0.0)]
        return best_of(trials) if trials else None

    async def _begin_search(self, side_runs: SideRunner) -> GepaThread | None:
        from meshnode.optimization.reflective.adapter import GepaThread  # `gepa` is slow to import

        while (first := self._next_parent()) is not None:
            self._searched_models.add(first.candidate.state.get(MODEL))
            if not self._is_final(first):
                break
        else:
            return None
        self._pool, state = [first], first.candidate.state
        instructions = await side_runs.instructions_of(state) or state.get("instructions") or ""
        texts = dict(instructions) if isinstance(instructions, Mapping) else {ONLY: instructions}
        self._first, self._has_predictors = texts, isinstance(instructions, Mapping)
        # The program would copy the answers of its demos.
        shown = fixed_demos(state)
        taught = {index for index, demo in self._space.solved.items() if demo in shown}
        untaught = [one for index, one in enumerate(self._space.demos) if index not in taught]
        unseen = [one for one in untaught if one not in shown and self._space.fields.as_demo(one) not in shown]
        train = unseen if len(unseen) >= self._counts["minibatch"] else self._space.demos
        counts = self._counts | {"minibatch": min(self._counts["minibatch"], len(train))}
        if set(real_scores(self._trials)) == {1.0} and self._space.rules.any_scale:
            counts["patience"] = min(counts["patience"], PATIENCE_AT_ONE)
        self._thread = GepaThread(
            texts,
            self._scores_of(first),
            train,
            **counts,
            seed=self._rng.getrandbits(32),
            perfect_score=self._perfect_score(first),
            marks_failures=self._space.rules.any_scale,
            template=side_runs.prompt_template,
        )
        return self._thread

    async def _next_child(self, thread: GepaThread, side_runs: SideRunner) -> Candidate | None:
        from meshnode.optimization.reflective.adapter import Reflect, Validate

        while (request := await thread.next_request()) is not None:
            if isinstance(request, Validate):
                state, parent = self._state_of(request.texts), self._pool[request.parent].number
                return Candidate(state, (parent,), "reflected", original_instructions=self._instructions(self._first))
            if isinstance(request, Reflect):
                self._reflections += len(request.reflections)
                thread.respond(await side_runs.reflect(request.reflections, self.reflection_model, self._fields))
            else:
                batches = [(self._state_of(texts), examples) for texts, examples in request.batches]
                thread.respond(await side_runs.evaluate(batches, traced=request.are_parents))
        return None

    def _state_of(self, texts: Texts) -> dict[str, Any]:
        state = self._pool[0].candidate.state
        if texts == self._first:
            return state  # a plain program has its own default for instructions that the state lacks
        return {**state, "instructions": self._instructions(texts)}

    def _instructions(self, texts: Texts) -> str | Texts:
        return texts if self._has_predictors else texts[ONLY]

    def _scores_of(self, trial: Trial) -> list[float]:
        indexes = sorted(self._trials[0].scores) or range(len(self._space.examples))  # a budget may limit them
        return [trial.scores.get(index, trial.score / 100) for index in indexes]
