"""Chooses the number of demos among a round's candidates; see `meshnode.optimization.ladder`. No I/O.

It is driven like a `SequenceSearch`.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from functools import partial

from consensus.selection.ranking import Ranked
from meshnode.evaluation.racing import Race
from meshnode.optimization import ladder
from meshnode.optimization.demos.estimate import ladder_examples
from meshnode.optimization.demos.scoring_runs import ONE_FORMAT, Formats, Outcome, Positions, Run, race_scores, ranked
from meshnode.optimization.format_race import scored_sizes, step_down
from meshnode.optimization.no_signal import is_fair


class SizeSearch:
    """One search. demos: the positions of the longest list's candidates. limit: see `run_limit`.

    has_success: some run has scored other than 0, such as a teacher's. budget: the most runs, if no size fails.
    """

    is_sampling = True  # a shorter list may work where all runs so far have failed

    def __init__(
        self,
        demos: Sequence[int],
        examples: int,
        limit: int,
        seed: int,
        *,
        has_success: bool,
        formats: Formats = ONE_FORMAT,
    ) -> None:
        listed = tuple(ladder.shuffled_rungs(demos, random.Random(seed)))
        sizes = scored_sizes(len(demos), races_formats=len(formats.endings) > 1)
        scored = ladder_examples(examples, len(sizes), limit)
        sequences = [listed[:size] + ending for size in ladder.sizes_for(len(demos)) for ending in formats.endings]
        self._had_success = has_success
        self._shape_of = formats.shape_of
        self._race = Race(sequences, scored, partial(step_down, shape_of=formats.shape_of))
        self._wanted: dict[Positions, range] = {}
        self.budget = scored * len(sizes)
        self.outcomes: dict[Run, Outcome] = {}

    def wanted(self) -> list[Run]:
        """Return the next runs, or none at the end. All earlier ones must have their outcomes."""
        for demos, examples in self._wanted.items():
            self._race.add(demos, race_scores(self.outcomes, demos, examples))
        self._wanted = self._race.wanted()
        return [Run(at, demos) for demos, examples in self._wanted.items() for at in examples]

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
        return sorted({run.demos for run in self.outcomes}, key=self._shape_of, reverse=True)

    def ranking(self) -> tuple[Ranked, ...]:
        """Return the lists that were scored, the best so far first."""
        longest = max(self._race.remaining, key=lambda demos: self._shape_of(demos).demos)
        return ranked(self.outcomes, self.compared(), longest)
