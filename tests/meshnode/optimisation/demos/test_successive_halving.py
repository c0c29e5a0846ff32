"""The stages of scoring, and how their scores combine."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnode.optimisation.demos.scoring_contexts import contexts, groups_of, useful_runs
from meshnode.optimisation.demos.successive_halving import ScoreEstimates, stages


@given(st.integers(1, 128), st.integers(1, 32), st.integers(1, 30), st.integers(1, 600))
def test_stages_stay_within_the_runs_and_are_drawn_as_planned(candidates, shown, held_out, runs):
    plan = stages(candidates, shown, held_out, runs)
    assert plan[0].candidates == candidates
    assert all(stage.candidates >= 2 * shown for stage in plan[1:])
    total = sum(stage.runs for stage in plan)
    assert total <= max(runs, groups_of(candidates, shown))
    assert candidates <= shown or total <= useful_runs(candidates, shown, held_out) / 2
    for stage in plan:
        assert 0 < len(list(contexts(stage.candidates, shown, range(held_out), stage.runs, "seed"))) <= stage.runs


def test_hard_examples_in_a_later_stage_do_not_rank_its_candidates_below_the_eliminated():
    estimates = ScoreEstimates()
    estimates.add_stage({0: [0.5], 1: [0.8], 2: [0.8]})
    assert estimates.best([0, 1, 2], 2) == [1, 2]
    estimates.add_stage({1: [0.0], 2: [0.2]})
    assert [estimates.of(one) for one in range(4)] == pytest.approx([0.5, 0.75, 0.85, 0.0])
