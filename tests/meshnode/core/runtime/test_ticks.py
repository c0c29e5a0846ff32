from __future__ import annotations

from meshnode.core.runtime.ticks import Ticks


def test_a_rest_passes_at_once_and_what_is_left_of_a_tick_counts_for_the_next() -> None:
    ticks = Ticks(0.1, 5.0)
    assert ticks.end(10) == 6.0
    assert ticks.passed(5.05, rest=10) == 0
    assert ticks.passed(5.25, rest=10) == 2
    assert ticks.passed(5.4, rest=8) == 2
    assert ticks.passed(6.0, rest=6) == 6


def test_a_timer_that_comes_a_millisecond_early_counts() -> None:
    assert Ticks(0.1, 5.0).passed(5.999, rest=10) == 10


def test_to_one_that_was_held_up_time_went_slower() -> None:
    ticks = Ticks(0.1, 5.0)
    assert ticks.passed(65.0, rest=10) == 9, "what is overdue waits until the inbox was looked at"
    assert ticks.passed(65.0, rest=1) == 0
    assert ticks.passed(65.1, rest=1) == 1
    assert ticks.passed(90.0, rest=1) == 1
