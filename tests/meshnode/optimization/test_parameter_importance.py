"""Parameter importance estimates."""

import random

from meshnode.optimization.parameter_importance import importance_of
from meshnode.optimization.search_space import Candidate, Trial


def trial(number, score, **variables):
    return Trial(number=number, candidate=Candidate({"variables": variables}), score=score, examples=10)


def test_most_influential_setting_comes_first():
    draw = random.Random(2)
    trials = []
    for number in range(40):
        style, heat = draw.choice(["plain", "rich"]), draw.random()
        trials.append(trial(number, 50 + 20 * (style == "rich") + 5 * draw.random(), style=style, heat=heat))
    first, second = importance_of(trials)[:2]
    assert (first["setting"], first["best"]) == ("style", "rich")
    assert first["share"] > 0.9
    assert second["setting"] == "heat"
    assert second["share"] < 0.4


def test_constant_and_always_unique_settings_are_omitted():
    trials = [trial(number, float(number), same=1, text=f"t{number}") for number in range(10)]
    assert importance_of(trials) == []
    assert importance_of(trials[:3]) == []
