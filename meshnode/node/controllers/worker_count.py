"""Scales worker processes with the current load and the forecast peak.

It looks `LEAD_S` ahead when the forecast is trusted. It scales up quickly and down slowly: too few workers delay tasks,
while too many only cost memory.
"""

from __future__ import annotations

import math

from meshnode.node.controllers.demand_forecast import BIN_S, DemandForecast
from meshnode.node.controllers.proposals import Facts, Proposal, UseConfiguredValue, Value

LEAD_S = BIN_S
QUIET_S = 600.0  # how long the load must stay low before scaling down
FULL = 0.9  # target utilization, leaving room for bursts
MAX_UTILIZATION = 0.7  # maximum utilization after scaling down
USEFUL = 0.2  # fraction of the expected gain that a new worker must deliver

THREADS, BUSY, WAITING, PACE = "workers.threads", "workers.busy", "workers.waiting", "workers.pace"


class WorkerCountController:
    """Sizes the worker pool from its load and the demand forecast.

    Statistics: slots per worker (`THREADS`), running plus queued tasks (`BUSY`), queued tasks (`WAITING`), and tasks
    per second while saturated (`PACE`).
    """

    def __init__(self, demand: DemandForecast | None = None) -> None:
        self.demand = demand or DemandForecast()
        self._most_needed: list[tuple[float, int]] = []  # (time, workers) within QUIET_S, decreasing
        self._since = 0.0
        self._full_since: float | None = None

    def observe(self, facts: Facts, value: Value, now_s: float) -> Proposal | UseConfiguredValue | None:
        """Propose a number of workers from the current statistics, if it should change."""
        if BUSY not in facts or THREADS not in facts:
            return UseConfiguredValue("worker statistics are unavailable")
        assert isinstance(value, int)
        threads, busy, waiting = facts[THREADS], facts[BUSY], facts.get(WAITING, 0.0)
        self.demand.observe(busy, now_s)
        needed = math.ceil(busy / threads / FULL)
        if busy < value * threads:
            self._full_since = None
        elif self._full_since is None:
            self._full_since, needed = now_s, min(needed, value)  # ignore a single saturated sample
        usual = self._forecast_peak(now_s)
        expected = math.ceil(usual / threads / FULL)
        wanted = max(needed, expected, 1)
        self._note(now_s, max(1, math.ceil(max(busy, usual) / threads / MAX_UTILIZATION)))
        if wanted > value:
            return self._more(facts, value, min(wanted, 2 * value) if needed > value else wanted, needed, usual, now_s)
        enough = self._most_needed[0][1]
        if enough < value and now_s - self._since >= QUIET_S:
            return Proposal(
                after=enough,
                reason=f"for the last {QUIET_S / 60:.0f} min, {enough} of {value} workers would have been enough, "
                f"and {usual:.0f} concurrent tasks are expected at {_clock(now_s + LEAD_S)}",
                figure=WAITING,
                was=waiting,
                expected=0.0,
                worst=1.0,
            )
        return None

    def _forecast_peak(self, now_s: float) -> float:
        """Return the forecast peak within `LEAD_S`, or 0 if the forecast is not trusted."""
        if not self.demand.is_trusted:
            return 0.0
        return max(self.demand.peak(now_s), self.demand.peak(now_s + LEAD_S))

    def _note(self, now_s: float, wanted: int) -> None:
        if not self._most_needed or now_s < self._most_needed[-1][0]:
            self._most_needed, self._since = [], now_s
        while self._most_needed and self._most_needed[-1][1] <= wanted:
            self._most_needed.pop()
        self._most_needed.append((now_s, wanted))
        while self._most_needed[0][0] < now_s - QUIET_S:
            self._most_needed.pop(0)

    def _more(self, facts: Facts, value: int, after: int, needed: int, usual: float, now_s: float) -> Proposal:
        waiting, pace = facts.get(WAITING, 0.0), facts.get(PACE)
        slots = int(value * facts[THREADS])
        if needed <= value:
            clock = _clock(now_s + LEAD_S)
            return Proposal(
                after=after,
                reason=f"{usual:.0f} concurrent tasks are expected at {clock}, and capacity is {slots}",
                figure=WAITING,
                was=waiting,
                expected=0.0,
            )
        reason = f"{facts[BUSY]:.0f} tasks are running or queued, and capacity is {slots}"
        if pace is None:
            return Proposal(after=after, reason=reason, figure=WAITING, was=waiting, expected=0.0, measure_s=30.0)
        gain = pace * (after / value - 1)
        return Proposal(
            after=after,
            reason=reason,
            figure=PACE,
            was=pace,
            expected=pace + gain,
            worst=pace + USEFUL * gain,
            measure_s=30.0,
        )


def _clock(at_s: float) -> str:
    return f"{int(at_s // 3600) % 24:02}:{int(at_s // 60) % 60:02} UTC"
