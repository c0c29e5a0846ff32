"""Worker scaling for forecast peaks and unexpected load."""

from __future__ import annotations

import pytest

from meshnode.core.config.controllers import ControllerSettings
from meshnode.node.controllers.decision_log import DecisionLog
from meshnode.node.controllers.demand_forecast import BIN_S, DAY, DemandForecast
from meshnode.node.controllers.engine import TuningEngine
from meshnode.node.controllers.parameters import TunableParameter
from meshnode.node.controllers.proposals import Proposal, UseConfiguredValue
from meshnode.node.controllers.worker_count import BUSY, PACE, QUIET_S, THREADS, WAITING, WorkerCountController

NINE = 20_000 * 86_400.0 + 9 * 3600


def used_to_mornings() -> DemandForecast:
    """Two tasks at once all day, and 30 from nine to twelve."""
    demand = DemandForecast()
    for number in range(int(NINE // BIN_S) - 5 * DAY, int(NINE // BIN_S) - 4):
        tasks = 30.0 if 36 <= number % DAY < 48 else 2.0
        demand.learn(number, tasks, tasks)
    return demand


def test_workers_are_added_before_the_usual_peak() -> None:
    controller = WorkerCountController(used_to_mornings())
    quiet = {THREADS: 8.0, BUSY: 2.0, WAITING: 0.0}
    assert controller.observe(quiet, 1, NINE - 45 * 60) is None
    chosen = controller.observe(quiet, 1, NINE - 10 * 60)
    assert isinstance(chosen, Proposal)
    assert chosen.after == 5
    assert chosen.reason == "30 concurrent tasks are expected at 09:05 UTC, and capacity is 8"


def test_scales_down_only_after_a_quiet_period() -> None:
    controller = WorkerCountController()
    facts = {THREADS: 8.0, BUSY: 3.0, WAITING: 0.0}
    for seconds in range(0, int(QUIET_S), 5):
        assert controller.observe(facts, 4, float(seconds)) is None
    chosen = controller.observe(facts, 4, QUIET_S)
    assert isinstance(chosen, Proposal)
    assert (chosen.after, chosen.worst) == (1, 1.0)


@pytest.mark.parametrize(("gain", "stays"), [(2.0, 2), (1.05, 1)])
def test_extra_worker_must_raise_throughput(gain: float, stays: int) -> None:
    workers = [1]
    parameter = TunableParameter(
        name="workers", kind="workers", fixed=1, read=lambda: workers[-1], write=workers.append, most=2
    )
    engine = TuningEngine(DecisionLog(None), {"workers": ControllerSettings(mode="act")})
    engine.attach(parameter, WorkerCountController())
    for step in range(12):
        pace = 10.0 * (gain if workers[-1] == 2 else 1.0)
        engine.step({THREADS: 8.0, BUSY: 40.0, WAITING: 20.0, PACE: pace}, 5.0 * step)
    assert workers[:2] == [1, 2]
    assert workers[-1] == stays


def test_holds_without_statistics() -> None:
    assert WorkerCountController().observe({THREADS: 8.0}, 1, 0.0) == UseConfiguredValue(
        "worker statistics are unavailable"
    )
