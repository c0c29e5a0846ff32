"""Capped exponential backoff."""

from meshnode.core.backoff import backoff_delay


def test_delay_doubles_from_the_minimum_up_to_the_maximum() -> None:
    delay = 0
    assert [delay := backoff_delay(delay, 20, minimum=3) for _ in range(5)] == [3, 6, 12, 20, 20]


def test_any_retry_count_gives_a_delay_within_bounds() -> None:
    assert [backoff_delay(0.5, 9.0, doublings=count) for count in (-1, 0, 3, 10**6)] == [0.5, 0.5, 4.0, 9.0]
