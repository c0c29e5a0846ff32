"""Measures demand forecasts on a recorded trace."""

from __future__ import annotations

import csv
from datetime import UTC, datetime
from pathlib import Path

from meshnode.node.controllers.demand_forecast import BIN_S, DemandForecast

TRACE = Path(__file__).parent / "azure_code_2024.csv"  # source: see azure_code_2024.txt
SAMPLES = 3  # of one quarter of an hour


def days() -> list[list[tuple[float, list[int]]]]:
    """Each day's quarters of an hour: when they began, and the requests in some of their minutes."""
    times, *columns = zip(*csv.reader(TRACE.read_text().splitlines()), strict=True)
    found = []
    for date, *counts in columns:
        whole = range(0, len(counts) - SAMPLES + 1, SAMPLES)
        starts = [datetime.fromisoformat(f"{date}T{times[1 + at]}").replace(tzinfo=UTC).timestamp() for at in whole]
        found.append([(at_s, [*map(int, counts[at : at + SAMPLES])]) for at_s, at in zip(starts, whole, strict=True)])
    return found


def errors(ahead: int) -> dict[str, float]:
    """Return each method's mean error in requests per minute, `ahead` 15-minute bins ahead."""
    demand, yesterday, count = DemandForecast(), None, 0
    off = {"forecast": 0.0, "last value": 0.0, "yesterday": 0.0}
    for day in days():
        means = [sum(counts) / SAMPLES for _, counts in day]
        for number, (at_s, counts) in enumerate(day):
            demand.learn(int(at_s // BIN_S), means[number], max(counts))
            if yesterday is not None and number + ahead < len(day):
                actual = means[number + ahead]
                off["forecast"] += abs(demand.ahead(day[number + ahead][0]) - actual)
                off["last value"] += abs(means[number] - actual)
                off["yesterday"] += abs(yesterday[number + ahead] - actual)
                count += 1
        yesterday = means
    return {name: total / count for name, total in off.items()}
