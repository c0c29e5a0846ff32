"""Chooses the number of demos among a round's candidates; see `meshnode.optimization.ladder`. No I/O.

It is driven like a `SequenceSearch`.
"""

from __future__ import annotations

import random
from collections.abc import Sequence

from consensus.selection.ranking import Ranked
from meshnode.evaluation.racing import Race
from meshnode.optimization import ladder
from meshnode.optimization.demos.estimate import ladder_examples
from meshnode.optimization.demos.scoring_runs import Outcome, Positions, Run, race_scores, ranked
from meshnode.optimization.no_signal import is_fair


class SizeSearch:
    """One search. demos: the positions of the longest list's candidates. limit: see `run_limit`.

    has_success: some run has scored other than 0, such as a teacher's. budget: the most runs, if no size fails.
    """

    is_sampling = True  # a shorter list may work where all runs so far have failed

    def __init__(self, demos: Sequence[int], examples: int, limit: int, seed: int, *, has_success: bool) -> None:
        self._demos = tuple(ladder.shuffled_rungs(demos, random.Random(seed)))
        self._had_success = has_success
        scored = ladder_examples(examples, len(demos), limit)
        self._race = Race(ladder.sizes_for(len(demos)), scored, ladder.step_down)
        self._wanted: dict[int, range] = {}
        self.budget = scored * len(ladder.usual_sizes(len(demos)))
        self.outcomes: dict[Run, Outcome] = {}

    def wanted(self) -> list[Run]:
        """Return the next runs, or none at the end. All earlier ones must have their outcomes."""
        for size, examples in self._wanted.items():
            self._race.add(size, race_scores(self.outcomes, self._demos[:size], examples))
        self._wanted = self._race.wanted()
        return [Run(at, self._demos[:size]) for size, examples in self._wanted.items() for at in examples]

    def ahead(self) -> list[Run]:
        """Return no runs: there are few batches, and a wasted run with many demos is expensive."""
        return []

    @property
    def lacks_signal(self) -> bool:
        """Whether enough runs have scored 0, and none anything else."""
        scores = list(self.outcomes.values())
        return not (self._had_success or any(scores)) and is_fair(scores.count(0), len(self.compared()))

    def compared(self) -> list[Positions]:
        """Return the lists that have outcomes, the longest first."""
        return sorted({run.demos for run in self.outcomes}, key=len, reverse=True)

    def ranking(self) -> tuple[Ranked, ...]:
        """Return the lists that were scored, the best so far first."""
        return ranked(self.outcomes, self.compared(), self._demos[: max(self._race.remaining)])
