from __future__ import annotations

from meshnode.core.runtime.ticks import Ticks


def test_partial_ticks_carry_over() -> None:
    ticks = Ticks(0.1, 5.0)
    assert ticks.end(10) == 6.0
    assert ticks.passed(5.05, rest=10) == 0
    assert ticks.passed(5.25, rest=10) == 2
    assert ticks.passed(5.4, rest=8) == 2
    assert ticks.passed(6.0, rest=6) == 6


def test_a_timer_that_comes_a_millisecond_early_counts() -> None:
    assert Ticks(0.1, 5.0).passed(5.999, rest=10) == 10


def test_a_stall_advances_less_than_the_planned_sleep() -> None:
    ticks = Ticks(0.1, 5.0)
    assert ticks.passed(65.0, rest=10) == 9, "overdue deadlines wait until messages are read"
    assert ticks.passed(65.0, rest=1) == 0
    assert ticks.passed(65.1, rest=1) == 1
    assert ticks.passed(90.0, rest=1) == 1
