"""Formatting of dollar amounts."""

from __future__ import annotations

import pytest

from meshnode.core.text.money import amount, dollars


@pytest.mark.parametrize(
    ("usd", "told"),
    [
        (0, "0.00"),
        (0.0000000012, "0.0000000012"),
        (0.00001, "0.00001"),
        (0.002, "0.002"),
        (0.01234, "0.012"),
        (0.05, "0.05"),
        (0.0999, "0.10"),
        (0.5, "0.50"),
        (1250, "1,250.00"),
    ],
)
def test_small_amounts_keep_significant_digits(usd: float, told: str) -> None:
    assert amount(usd) == told
    assert dollars(usd) == f"{told} USD"
