"""The budget that is advised after a smaller one."""

import pytest

from meshnode.core.budget_advice import advised_budget, budget_argument


@pytest.mark.parametrize(
    ("budget_usd", "known", "printed"),
    [
        (0.1, {}, "0.3"),
        (1e-9, {}, "0.000000003"),
        (500, {"reservation_usd": 0.01}, "1600"),
        (0.01, {"reservation_usd": 0.96}, "2"),
        (1, {"spent_usd": 10}, "30"),
        (1, {"least_usd": 7.01}, "7.1"),
    ],
)
def test_the_advice_is_rounded_up_to_a_plain_number(budget_usd, known, printed):
    assert budget_argument(advised_budget(budget_usd, **known)) == printed
