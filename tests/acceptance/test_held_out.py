"""The held-out interval of `optimize` covers the true score, where the score on which it selected is too high."""

from statistics import fmean

from tests.meshnode.optimization.chance import BASE_SKILL, Chance


def test_intervals_cover_the_truth_in_90_of_100_seeds():
    scores = differences = 0
    optimism = []
    for seed in range(100):
        result = Chance(seed=seed).simulate(range(48, 56), 80, seed=seed)
        true, held_out = result.state.get("variables", {}).get("skill", BASE_SKILL), result.held_out
        scores += held_out.interval[0] <= true <= held_out.interval[1]
        differences += held_out.difference_interval[0] <= true - BASE_SKILL <= held_out.difference_interval[1]
        optimism.append(result.score - true)
    assert min(scores, differences) >= 90
    assert fmean(optimism) > 5
