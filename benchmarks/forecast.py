"""Measures the demand forecast on production traces: python -m benchmarks.forecast SERVEGEN_CHECKOUT

The traces are those of https://github.com/alibaba/ServeGen: 14 days of request rates for each client of three language
models. The forecast's constants were chosen on `m-mid`; `m-large` and `m-small` are held out. Each figure is the
forecast's mean absolute error divided by that of the last value, from the second day on. Results are deterministic.
"""

from __future__ import annotations

import csv
import sys
from pathlib import Path
from statistics import fmean, geometric_mean

from meshnode.node.controllers.demand_forecast import BIN_S, DAY, DemandForecast

MODELS = {"m-mid": "tuning", "m-large": "held out", "m-small": "held out"}
HORIZONS = (1, 2)
CLIENTS = 40  # the busiest of each model; most others are idle for days


def read_client(path: Path) -> list[float]:
    """Return requests per minute in 15-minute bins. The file has requests per second in 10-minute windows."""
    with path.open(newline="") as file:
        five_minutes = [60 * float(row[1]) for row in csv.reader(file) for _ in range(2)]
    return [fmean(five_minutes[start : start + 3]) for start in range(0, len(five_minutes) - 2, 3)]


def error_ratios(rates: list[float]) -> list[float]:
    """Return the forecast's error relative to the last value's, for each horizon."""
    forecast = DemandForecast()
    ours, baseline = dict.fromkeys(HORIZONS, 0.0), dict.fromkeys(HORIZONS, 0.0)
    for number, rate in enumerate(rates[: -max(HORIZONS)]):
        forecast.learn(number, rate, rate)
        for horizon in HORIZONS if number >= DAY else ():
            actual = rates[number + horizon]
            ours[horizon] += abs(forecast.ahead((number + horizon) * BIN_S) - actual)
            baseline[horizon] += abs(rate - actual)
    return [ours[horizon] / baseline[horizon] if baseline[horizon] else 1.0 for horizon in HORIZONS]


def main(checkout: Path) -> None:
    print("| model | use | minutes ahead | all traffic | clients: geometric mean | clients: worst |")
    print("|---|---|---|---|---|---|")
    for model, use in MODELS.items():
        folder = checkout / "data" / "language" / model
        clients = sorted(map(read_client, sorted(folder.glob("*-trace.csv"))), key=sum, reverse=True)
        if not clients:
            sys.exit(f"{folder} has no traces; give the path of a ServeGen checkout")
        total = error_ratios([sum(rates) for rates in zip(*clients, strict=True)])
        by_client = zip(*map(error_ratios, clients[:CLIENTS]), strict=True)
        for horizon, whole, each in zip(HORIZONS, total, by_client, strict=True):
            minutes = horizon * BIN_S // 60
            print(f"| {model} | {use} | {minutes} | {whole:.3f} | {geometric_mean(each):.3f} | {max(each):.3f} |")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(Path(sys.argv[1]))
