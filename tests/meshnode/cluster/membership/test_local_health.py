"""The local health multiplier."""

from __future__ import annotations

from meshnode.cluster.membership.local_health import LocalHealth


def test_timeouts_grow_only_with_three_slow_members() -> None:
    health = LocalHealth(limit=8, interval=10)
    for at in range(12):
        health.record_rtt(f"m{at % 4}", 25 if at % 4 < 2 else 0)
    assert health.multiplier == 1
    health.record_rtt("m2", 12)
    assert health.multiplier == 5
    health.record_rtt("m2", 100)
    assert health.multiplier == 8
    for _ in range(24):
        health.record_rtt("m3", 0)
    assert health.multiplier == 1
