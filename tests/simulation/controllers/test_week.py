"""Compares a simulated week of active controllers with the best fixed configuration in hindsight."""

from __future__ import annotations

import os

import pytest

from tests.simulation.controllers.world import DAY_S, Week, best_fixed, simulate


@pytest.mark.parametrize("seed", range(3 if "SEEDS" in os.environ else 1))
@pytest.mark.slow
def test_acting_costs_less_and_waits_less_than_the_best_fixed_setting(seed: int) -> None:
    week = Week(seed)
    fixed, acting = best_fixed(week), simulate(week, 4, "small", acts=True)  # which checks the bounds at each step
    assert acting.usd < 0.9 * fixed.usd
    assert acting.waited_s < 0.9 * fixed.waited_s
    assert acting.models == {"small", "large"}, "the controller should switch models during incidents"
    assert acting.workers[0] <= 2 < 4 <= acting.workers[1]


@pytest.mark.slow
def test_a_forecast_that_is_wrong_by_half_a_day_costs_little() -> None:
    week = Week(4)
    right, misled = (simulate(week, 4, "small", acts=True, misled_s=seconds) for seconds in (0.0, DAY_S / 2))
    assert misled.worth < 1.1 * right.worth
