"""The runs and the time of one selection on fleets of several sizes and shapes: `python -m benchmarks.demos.fleets`.

The production coordinator, validators and scheduler run in virtual time, so start-up and the network cost nothing. A
run takes a log-normal time with a median of one second. The task has 160 examples and 16 labels.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from statistics import median

from meshnode.core.logs import configure_logs
from meshnode.optimization.options import DemoCount, Tolerance
from tests.meshnode.optimization.demos.world import World, knows_shown_labels, labeled

SEEDS = range(401, 406)  # development uses seeds from 0
#: Each host's slots, the slowdown of the last one, and the tolerance.
FLEETS: dict[str, tuple[list[int], float, Tolerance]] = {
    "2 hosts": ([8] * 2, 1, None),
    "2 hosts, and one with 1 slot": ([8, 8, 1], 1, None),
    "2 hosts, and one 10 times as slow": ([8] * 3, 10, None),
    "3 hosts": ([8] * 3, 1, None),
    "4 hosts": ([8] * 4, 1, None),
    "4 hosts, and one 30 times as slow": ([8] * 5, 30, None),
    "10 hosts": ([8] * 10, 1, None),
    "10 hosts, --tolerate 0": ([8] * 10, 1, 0),
    "10 hosts, --tolerate max": ([8] * 10, 1, "max"),
}


def select(slots: Sequence[int], slowdown: float, tolerate: Tolerance, k: DemoCount, seed: int) -> World:
    rng = random.Random(seed)

    def run_s(host: int) -> float:
        return rng.lognormvariate(0, 0.6) * (slowdown if host == len(slots) - 1 else 1)

    world = World(len(slots), run_s, slots, knows_shown_labels)
    assert world.select(labeled(160), k, tolerate=tolerate, seed=seed).decided == "mesh"
    return world


def main() -> None:
    configure_logs("error")
    for name, fleet in FLEETS.items():
        cells = []
        for k in ("auto", 8):
            worlds = [select(*fleet, k, seed) for seed in SEEDS]
            cells += [f"{median(one.runs for one in worlds):,.0f}", f"{median(one.seconds for one in worlds):.0f} s"]
        print(f"| {name} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
