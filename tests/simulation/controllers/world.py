"""Simulates a week of one node with daily load cycles and models that slow down, rise in price or fail.

The production controllers optionally tune the worker count and the model. Each step lasts `STEP_S` and treats work as a
continuous flow.
"""

from __future__ import annotations

import math
import random
from dataclasses import dataclass, field

from meshnode.core.config.controllers import ControllerSettings
from meshnode.node.controllers.decision_log import DecisionLog
from meshnode.node.controllers.demand_forecast import DemandForecast
from meshnode.node.controllers.engine import TuningEngine
from meshnode.node.controllers.model_choice import ModelChoiceController, fact, spent
from meshnode.node.controllers.parameters import TunableParameter
from meshnode.node.controllers.proposals import Value
from meshnode.node.controllers.worker_count import BUSY, PACE, THREADS, WAITING, WorkerCountController

STEP_S = 60.0
DAY_S = 86_400.0
WEEK_S = 7 * DAY_S
SLOTS = 4  # tasks that a worker runs at once
START_S = 60.0  # until a new worker takes tasks
WORKER_USD = 0.20 / 3600  # per second
SECOND_USD = 0.001  # cost of one second of latency
MOST_WORKERS = 16
FLOOR = 0.8


@dataclass
class Model:
    """A model's normal latency and price. `troubles` holds (start, end, slowdown, price factor, failure rate)."""

    took_s: float
    usd: float
    quality: float
    troubles: list[tuple[float, float, float, float, float]] = field(default_factory=list)

    def at(self, now_s: float) -> tuple[float, float, float]:
        """Seconds and price of a call, and the share of calls that fail."""
        took_s, usd, failed = self.took_s, self.usd, 0.0
        for begin, end, slower, dearer, fails in self.troubles:
            if begin <= now_s < end:
                took_s, usd, failed = took_s * slower, usd * dearer, max(failed, fails)
        return took_s, usd, failed


class Week:
    """The load and incidents of one seeded week, identical for every policy."""

    def __init__(self, seed: int) -> None:
        rng = random.Random(seed)
        self.begins_s = 1000 * WEEK_S  # a Thursday
        self.models = {
            "small": Model(1.0, 0.0002, 0.86),
            "large": Model(2.0, 0.0030, 0.95),
            "tiny": Model(0.4, 0.0001, 0.55),
        }
        for name, slower, dearer, fails in (
            ("small", rng.uniform(5, 20), 1.0, 0.0),
            ("small", 1.0, 1.0, 0.9),
            ("large", rng.uniform(2, 5), 1.0, 0.0),
            ("large", 1.0, rng.uniform(2, 4), 0.0),
        ):
            begin = self.begins_s + rng.uniform(0.5, 6.5) * DAY_S
            self.models[name].troubles.append((begin, begin + rng.uniform(1, 5) * 3600, slower, dearer, fails))
        self._phase = rng.uniform(0, DAY_S)
        self._busy = rng.uniform(6, 10)  # tasks a second at the busiest time of a working day
        self._holiday = rng.randrange(7)  # not forecastable
        self._rush = self.begins_s + rng.uniform(1, 6) * DAY_S  # an unforeseen hour of triple load
        self._noise = [rng.lognormvariate(0, 0.15) for _ in range(int(2 * WEEK_S / STEP_S))]

    def tasks(self, now_s: float) -> float:
        """Return the task arrival rate per second."""
        passed_s = now_s - self.begins_s
        day = int(passed_s // DAY_S)
        quiet = (day + 4) % 7 in (1, 2) or (passed_s >= 0 and day == self._holiday)
        wave = (1 - math.cos(2 * math.pi * (now_s + self._phase) / DAY_S)) / 2
        rush = 3.0 if self._rush <= now_s < self._rush + 3600 else 1.0
        noise = self._noise[int(passed_s // STEP_S) % len(self._noise)]
        return self._busy * (0.3 if quiet else 1.0) * (0.05 + 0.95 * wave**2) * noise * rush


@dataclass
class Outcome:
    """Per-task means: `usd` is worker and model cost; `waited_s` is the time from arrival to response."""

    usd: float
    waited_s: float
    workers: tuple[int, int]
    models: set[str]

    @property
    def worth(self) -> float:
        """Combined cost and latency in dollars; lower is better."""
        return self.usd + self.waited_s * SECOND_USD


def simulate(week: Week, workers: int, model: str, *, acts: bool = False, misled_s: float = 0.0) -> Outcome:
    """Simulate the week from these settings. `acts` enables controllers trained on the previous week.

    `misled_s` shifts the training data in time.
    """
    node = _Node(week, workers, model)
    engine = _engine(node, misled_s) if acts else None
    now_s, end_s = week.begins_s, week.begins_s + WEEK_S
    while now_s < end_s:
        node.step(now_s)
        if engine is not None:
            engine.step(node.facts(now_s), now_s)
            node.check_bounds(now_s)
        now_s += STEP_S
    # Normalize per task so that weeks are comparable.
    return Outcome(
        node.usd / node.arrivals,
        node.waited_s / node.arrivals,
        (min(node.worker_counts), max(node.worker_counts)),
        node.models_used,
    )


class _Node:
    def __init__(self, week: Week, workers: int, model: str) -> None:
        self.week = week
        self.workers: Value = workers
        self.model: Value = model
        self.ready = float(workers)  # how many of the workers have started
        self.queue = 0.0
        self.done = self.usd = self.waited_s = self.arrivals = 0.0
        self.worker_counts: set[int] = set()
        self.models_used: set[str] = set()
        self.running = 0.0

    def step(self, now_s: float) -> None:
        assert isinstance(self.workers, int)
        assert isinstance(self.model, str)
        arrivals = self.week.tasks(now_s) * STEP_S
        self.ready = min(float(self.workers), self.ready + STEP_S / START_S * max(0.0, self.workers - self.ready))
        took_s, usd, failed = self.week.models[self.model].at(now_s)
        able = self.ready * SLOTS * STEP_S / took_s  # calls that can be made in this step
        calls = min((self.queue + arrivals) / (1 - failed), able)
        done = calls * (1 - failed)
        self.queue += arrivals - done
        self.running = calls * took_s / STEP_S
        self.done = done / STEP_S
        self.arrivals += arrivals
        self.usd += calls * usd + self.workers * WORKER_USD * STEP_S
        self.waited_s += self.queue * STEP_S + calls * took_s
        self.worker_counts.add(self.workers)
        self.models_used.add(self.model)

    def facts(self, now_s: float) -> dict[str, float]:
        """Return the measurements that production would have, including probes of unused models."""
        facts = {THREADS: float(SLOTS), BUSY: self.running + self.queue, WAITING: self.queue}
        if self.queue:
            facts[PACE] = self.done
        for name, model in self.week.models.items():
            took_s, usd, failed = model.at(now_s)
            measured = {"took": took_s, "usd": usd, "failed": failed, "quality": model.quality}
            facts |= {fact("best", name, metric): value for metric, value in measured.items()}
            if name == self.model:
                facts[spent("best")] = usd + took_s * SECOND_USD
        return facts

    def check_bounds(self, now_s: float) -> None:
        """Assert that every parameter is within its bounds."""
        assert isinstance(self.workers, int)
        assert 1 <= self.workers <= MOST_WORKERS, now_s
        assert self.model != "tiny", "it is below the floor"


def _engine(node: _Node, misled_s: float) -> TuningEngine:
    def turn_workers(value: Value) -> None:
        assert isinstance(value, int)
        node.ready = min(node.ready, value)
        node.workers = value

    def choose(value: Value) -> None:
        node.model = value

    engine = TuningEngine(
        DecisionLog(None),
        {"workers": ControllerSettings(mode="act", max=MOST_WORKERS), "models": ControllerSettings(mode="act")},
    )
    demand = DemandForecast()
    for step in range(int(WEEK_S / STEP_S)):
        at_s = node.week.begins_s - WEEK_S + step * STEP_S
        demand.observe(node.week.tasks(at_s + misled_s) * node.week.models["small"].took_s, at_s)
    workers, model = node.workers, node.model
    names = tuple(node.week.models)
    engine.attach(
        TunableParameter(name="workers", kind="workers", fixed=workers, read=lambda: node.workers, write=turn_workers),
        WorkerCountController(demand),
    )
    engine.attach(
        TunableParameter(
            name="models best", kind="models", fixed=model, read=lambda: node.model, write=choose, choices=names
        ),
        ModelChoiceController("best", names, floor=FLOOR, second_usd=SECOND_USD),
    )
    return engine


def best_fixed(week: Week) -> Outcome:
    """Return the outcome of the fixed setting with the lowest combined cost and latency."""
    settings = [(workers, model) for workers in (2, 3, 4, 6, 8, 12, MOST_WORKERS) for model in ("small", "large")]
    return min((simulate(week, *one) for one in settings), key=lambda outcome: outcome.worth)
