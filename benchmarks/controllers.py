"""What controllers are worth: python -m benchmarks.controllers [WEEKS]

Simulated weeks in which they act, beside the best setting that stays as it is; the forecast of work on real traffic of
a language model, beside two simple ones; and what the cache of answers saves, beside one that keeps what was used last.
All of it is counted under a virtual clock, so it is the same on any machine.
"""

from __future__ import annotations

import sys

from tests.meshnode.models.cache.test_store import saved_s
from tests.meshnode.node.controllers.test_demand_forecast import errors
from tests.simulation.controllers.test_week import best_fixed
from tests.simulation.controllers.world import Week, live


def main(weeks: int) -> None:
    print("week   USD for 1,000 tasks: acting, best fixed   seconds a task: acting, best fixed")
    for seed in range(weeks):
        week = Week(seed)
        fixed, acting = best_fixed(week), live(week, 4, "small", acts=True)
        money = f"{1000 * acting.usd:>20.2f} {1000 * fixed.usd:>11.2f}"
        print(f"{seed:>4}   {money} {acting.waited_s:>24.2f} {fixed.waited_s:>11.2f}")
    for ahead in (1, 2):
        told = ", ".join(f"{name} {error:.0f}" for name, error in errors(ahead).items())
        print(f"requests a minute off, {15 * ahead} min ahead: {told}")
    ours, theirs = saved_s()
    print(f"the cache saves {ours / theirs:.2f} times what one of the same size saves that keeps what was used last")


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 5)
