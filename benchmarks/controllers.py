"""Measures the benefit of controllers: python -m benchmarks.controllers [WEEKS]

Compares active controllers with the best fixed setting, the demand forecast with two simple ones on real LM traffic,
and the response cache with LRU. It uses virtual time, so results are machine-independent.
"""

from __future__ import annotations

import sys

from tests.meshnode.models.cache.eviction_workload import saved_s
from tests.meshnode.node.controllers.forecast_errors import errors
from tests.simulation.controllers.world import Week, best_fixed, simulate


def main(weeks: int) -> None:
    print("week   USD for 1,000 tasks: acting, best fixed   seconds a task: acting, best fixed")
    for seed in range(weeks):
        week = Week(seed)
        fixed, acting = best_fixed(week), simulate(week, 4, "small", acts=True)
        money = f"{1000 * acting.usd:>20.2f} {1000 * fixed.usd:>11.2f}"
        print(f"{seed:>4}   {money} {acting.waited_s:>24.2f} {fixed.waited_s:>11.2f}")
    for ahead in (1, 2):
        summary = ", ".join(f"{name} {error:.0f}" for name, error in errors(ahead).items())
        print(f"forecast error in requests/min, {15 * ahead} min ahead: {summary}")
    ours, theirs = saved_s()
    print(f"the cache saves {ours / theirs:.2f}x as much as an LRU cache of the same size")


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 5)
