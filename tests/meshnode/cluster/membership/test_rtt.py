"""Which answers tell how long the way to a member is."""

from __future__ import annotations

import pytest

from meshnode.cluster.membership.rtt import RoundTrips


def measured(*took_s: float) -> float | None:
    trips, now = RoundTrips(1.0), 0.0
    for number, seconds in enumerate(took_s):
        trips.sent(number, "b", now)
        now += seconds
        trips.answered(number, "b", now)
    return trips.seconds.get("b")


def test_an_answer_from_before_a_suspension_does_not_count() -> None:
    assert measured(62.5) is None
    assert measured(0.001, 12.9, 0.001) == pytest.approx(0.001)


def test_what_held_an_answer_up_is_soon_forgotten() -> None:
    found = measured(0.001, 0.9, 0.001, 0.001)
    assert found is not None
    assert found < 0.005


def test_a_clock_of_whole_milliseconds_makes_no_round_trip_of_none() -> None:
    found = measured(0.001, 0.001, 0.0)
    assert found == pytest.approx(0.0008)
