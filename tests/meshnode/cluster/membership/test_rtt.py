"""Round-trip time estimation."""

from __future__ import annotations

import pytest

from meshnode.cluster.membership.rtt import RoundTrips


def measured(*samples_s: float) -> float | None:
    trips, now = RoundTrips(1.0), 0.0
    for number, seconds in enumerate(samples_s):
        trips.sent(number, "b", now)
        now += seconds
        trips.answered(number, "b", now)
    return trips.seconds.get("b")


def test_ack_delayed_by_a_suspend_is_ignored() -> None:
    assert measured(62.5) is None
    assert measured(0.001, 12.9, 0.001) == pytest.approx(0.001)


def test_outlier_decays_quickly() -> None:
    found = measured(0.001, 0.9, 0.001, 0.001)
    assert found is not None
    assert found < 0.005


def test_coarse_clock_does_not_give_a_zero_estimate() -> None:
    found = measured(0.001, 0.001, 0.0)
    assert found == pytest.approx(0.0008)
