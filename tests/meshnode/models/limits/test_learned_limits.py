"""Rate limits learned from response headers."""

from __future__ import annotations

import pytest

from consensus.machines.ledger import NONE, Rules
from meshnode.models.limits.learned_limits import GUESSED, RateLimitLearner, reported_limits


@pytest.mark.parametrize(
    ("headers", "told"),
    [
        # OpenAI: 60 a minute, as its documentation has it; and a tier that counts by the day.
        (
            {"limit-requests": "60", "remaining-requests": "59", "reset-requests": "1s", "limit-tokens": "150000",
             "remaining-tokens": "149984", "reset-tokens": "6ms"},
            (Rules(60, 150_000), False),
        ),
        ({"limit-requests": "10000", "remaining-requests": "9999", "reset-requests": "8.64s"}, None),
        ({"limit-requests": "200", "remaining-requests": "0", "reset-requests": "7m12s"}, None),
        # Groq counts requests by the day and tokens by the minute.
        (
            {"limit-requests": "14400", "remaining-requests": "14370", "reset-requests": "2m59.56s",
             "limit-tokens": "18000", "remaining-tokens": "2000", "reset-tokens": "53.3s"},
            (Rules(tokens=18_000), True),
        ),
        # Azure sends -1 for unknown values.
        ({"limit-requests": "-1", "remaining-requests": "-1", "limit-tokens": "-1"}, None),
        ({"limit-requests": "120", "remaining-requests": "40"}, (Rules(120), True)),
        ({"limit-requests": "9" * 40}, None),
        ({"limit-requests": "many"}, None),
        ({}, None),
    ],
)  # fmt: skip
def test_parses_rate_limit_headers(headers: dict[str, str], told: tuple[Rules, bool] | None) -> None:
    assert reported_limits({f"x-ratelimit-{name}": value for name, value in headers.items()}) == told


def test_parses_anthropic_rate_limit_headers() -> None:
    headers = {
        "anthropic-ratelimit-requests-limit": "1000",
        "anthropic-ratelimit-requests-remaining": "999",
        "anthropic-ratelimit-requests-reset": "2025-08-21T12:40:59Z",
        "anthropic-ratelimit-tokens-limit": "96000",
        "anthropic-ratelimit-tokens-remaining": "30000",
    }
    assert reported_limits(headers) == (Rules(1000, 96_000), True)


def test_limit_is_learned_when_near_and_updated_when_changed() -> None:
    learner, configured = RateLimitLearner(), Rules(500)
    assert learner.on_reported(0, NONE, configured, is_near=False) is None
    assert learner.on_reported(1, NONE, configured, is_near=True) == configured
    assert learner.on_reported(2, configured, configured, is_near=True) is None
    assert learner.on_reported(3, configured, Rules(1000), is_near=False) is None  # servers may disagree
    assert learner.on_reported(100, configured, Rules(1000), is_near=False) == Rules(1000)


def test_unconfirmed_limit_expires() -> None:
    learner = RateLimitLearner()
    assert learner.on_unreported(0, Rules(50)) is None
    assert learner.on_unreported(3599, Rules(50)) is None
    assert learner.on_unreported(3600, Rules(50)) == NONE


def test_limit_guessed_by_an_earlier_release_is_cleared() -> None:
    assert RateLimitLearner().on_unreported(0, Rules(6, per=GUESSED)) == NONE
