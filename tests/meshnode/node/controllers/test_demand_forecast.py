"""Demand forecasting on a real traffic trace and on synthetic weekly patterns."""

from __future__ import annotations

import math
import random

import msgspec
import pytest

from meshnode.node.controllers.demand_forecast import BIN_S, DAY, WEEK, DemandForecast, ForecastState
from tests.meshnode.node.controllers.forecast_errors import errors


def test_forecast_beats_naive_baselines_on_real_traffic() -> None:
    for ahead in (1, 2):
        off = errors(ahead)
        assert off["forecast"] < 0.85 * min(off["last value"], off["yesterday"]), (ahead, off)


def weeks(rng: random.Random, count: int) -> list[float]:
    """A busy noon on working days, a quiet weekend, some noise: a value for each quarter of an hour from a Thursday."""
    return [
        (30 if (number // DAY + 3) % 7 < 5 else 6)
        * (1.1 - math.cos(2 * math.pi * (number % DAY) / DAY))
        * rng.uniform(0.8, 1.25)
        for number in range(count * 7 * DAY)
    ]


def test_learns_weekdays_and_weekends() -> None:
    demand = DemandForecast()
    for number, mean in enumerate(weeks(random.Random(1), 4)):
        demand.learn(number, mean, 1.3 * mean)
    begin = 4 * 7 * DAY
    friday, saturday = (demand.ahead((begin + day * DAY + DAY // 2) * BIN_S) for day in (1, 2))
    assert friday > 50
    assert saturday < friday / 2
    assert demand.is_trusted
    assert 1.2 < demand.peak(0.0) / demand.ahead(0.0) < 1.4


def test_noise_without_a_pattern_is_not_trusted() -> None:
    demand, rng, tasks = DemandForecast(), random.Random(2), 20.0
    for number in range(10 * DAY):
        tasks = min(100.0, max(1.0, tasks * rng.uniform(0.8, 1.25)))  # random walk
        demand.learn(number, tasks, tasks)
    assert not demand.is_trusted


def test_valid_state_survives_a_restart_and_invalid_state_is_dropped() -> None:
    demand = DemandForecast()
    for number, mean in enumerate(weeks(random.Random(3), 1)):
        demand.learn(number, mean, mean)
    again = DemandForecast(msgspec.json.decode(msgspec.json.encode(demand.learned), type=ForecastState))
    assert again.ahead(9e5) == demand.ahead(9e5) > 0
    assert DemandForecast(ForecastState(week=[1.0], scores=[[]], at=7)).ahead(9e5) == 0.0


@pytest.mark.parametrize("state", [b'{"history": {"1": -1}}', b'{"scores": [[[0, -1]]]}', b'{"week": [1e9]}'])
def test_state_with_impossible_values_is_rejected(state: bytes) -> None:
    with pytest.raises(msgspec.ValidationError):
        msgspec.json.decode(state, type=ForecastState)


def morning_peak(number: int) -> float:
    return 30.0 if 36 <= number % DAY < 48 else 2.0


def test_pattern_stored_by_an_earlier_release_is_kept() -> None:
    week = [math.log1p(morning_peak(number)) for number in range(WEEK)]
    at = 100 * WEEK + 34
    stored = {"day": week[:DAY], "week": week, "off": [0, 0], "errors": [1, 0, 0], "tried": [99] * 3}
    stored |= {"last": week[34], "at": at, "spread": 1.5}
    demand = DemandForecast(msgspec.json.decode(msgspec.json.encode(stored), type=ForecastState))
    assert demand.is_trusted
    assert demand.peak((at + 2) * BIN_S) == pytest.approx(45.0)


def test_one_outage_does_not_distort_the_next_day() -> None:
    demand = DemandForecast()
    for number in range(6 * DAY + 35):
        tasks = 0.0 if number // DAY == 5 and 30 <= number % DAY < 40 else morning_peak(number)
        demand.learn(number, tasks, tasks)
    assert demand.ahead((6 * DAY + 36) * BIN_S) == pytest.approx(30.0)


def test_learns_a_weekly_job() -> None:
    demand = DemandForecast()
    for number in range(4 * WEEK + 35):
        tasks = morning_peak(number) if number % WEEK < DAY else 2.0
        demand.learn(number, tasks, tasks)
    assert demand.ahead((4 * WEEK + 36) * BIN_S) == pytest.approx(30.0)


@pytest.mark.parametrize("seed", range(3))
def test_matches_the_last_value_on_a_random_walk_with_outages(seed: int) -> None:
    demand, rng, level, last = DemandForecast(), random.Random(seed), 100.0, 100.0
    ours = baseline = 0.0
    for number in range(2 * WEEK):
        level *= rng.lognormvariate(0, 0.05)
        tasks = 0.0 if number % 250 > 242 else level
        if number:
            ours += abs(demand.ahead(number * BIN_S) - tasks)
            baseline += abs(last - tasks)
        demand.learn(number, tasks, tasks)
        last = tasks
    assert ours <= 1.01 * baseline


def test_a_clock_jump_does_not_erase_the_history() -> None:
    demand = DemandForecast()
    for number in [*range(5 * DAY), 1000 * WEEK, *range(5 * DAY, 5 * DAY + 35)]:
        demand.learn(number, morning_peak(number), morning_peak(number))
    assert demand.ahead((5 * DAY + 36) * BIN_S) == pytest.approx(30.0)
