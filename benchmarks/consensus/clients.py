"""Measures how long clients cannot write after the leader's host has gone silent. Needs root.

    python -m benchmarks.consensus.clients [ROUNDS]

Three voters and the clients have a network namespace each. The leader is also the relay of half of the clients.
"""

from __future__ import annotations

import statistics
import sys
import tempfile
from pathlib import Path

from tests.netns.writing_clients import KINDS, SESSIONS, silence_leader


def main(rounds: int) -> None:
    """Print a line for each kind of client."""
    results = []
    for _ in range(rounds):
        with tempfile.TemporaryDirectory() as folder:
            results.append(silence_leader(Path(folder))[0])
    for kind in KINDS:
        times_s = [time_s for result in results for time_s in result[kind]["write_s"]]
        ended = sum(result[kind]["ended"] for result in results)
        print(
            f"{kind:<8} median {statistics.median(times_s):.2f} s, longest {max(times_s):.2f} s; "
            f"{ended} of {SESSIONS * len(times_s)} sessions ended"
        )


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 10)
