"""Budget periods under clock skew and clock corrections."""

from __future__ import annotations

from meshnode.models.limits.budget_calendar import DAY_S, BudgetCalendar, next_s, number_of

NOON_S = 20_000.5 * DAY_S


def test_median_clock_determines_the_day() -> None:
    days = BudgetCalendar()
    days.set(5.0, [NOON_S + 3 * DAY_S, NOON_S, NOON_S - 0.2])
    assert days.number(5.0, "day") == 20_000
    assert days.number(5.0 + DAY_S / 2 + 1, "day") == 20_001
    assert days.number(5.0, "ever") == 0
    both = BudgetCalendar()
    both.set(5.0, [NOON_S + DAY_S, NOON_S])
    assert both.number(5.0, "day") == 20_000


def test_current_day_lasts_until_midnight_after_a_clock_jump() -> None:
    for wrong_s in (-DAY_S, DAY_S, 400 * DAY_S):
        days = BudgetCalendar()
        days.set(0.0, [NOON_S + wrong_s])
        before = days.number(0.0, "day")
        days.set(60.0, [NOON_S + 60.0])
        assert days.number(60.0, "day") == days.number(DAY_S / 2 - 1, "day") == before
        assert days.number(DAY_S / 2 + 1, "day") == 20_001


def test_months_follow_the_calendar() -> None:
    last_of_january_s = 1_769_900_000.0  # 2026-01-31 22:53:20 UTC
    assert number_of("month", last_of_january_s) == 2026 * 12 + 1
    assert next_s("month", last_of_january_s) == 1_769_904_000.0
    assert next_s("month", 1_769_904_000.0) == 1_772_323_200.0  # 2026-03-01
