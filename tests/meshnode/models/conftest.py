"""Fixtures that remove randomness and machine speed from routing decisions."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from channels.rng import chance


@pytest.fixture
def seeded_jitter() -> Iterator[None]:
    """Make backoff delays and tie-breaks repeatable, for tests in virtual time."""
    chance.seed(0)
    yield
    chance.seed()


@pytest.fixture
def equal_speeds(monkeypatch: pytest.MonkeyPatch) -> None:
    """Stop the routing clocks, so that a stall of this process makes no server look slow and no reported load old."""
    for module in ("statistics", "remote"):
        monkeypatch.setattr(f"meshnode.models.endpoints.{module}.monotonic", lambda: 1.0)
