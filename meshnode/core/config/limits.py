"""The `[limits.user.NAME]` and `[limits.program.NAME]` sections: rate limits and budgets.

[limits.user.alice]
requests_per_minute = 60
budget_usd = 5
budget_per = "day"
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal

import msgspec

from consensus.machines.ledger import LARGEST, NANO, Rules
from meshnode.core.config.validation import parse_section
from meshnode.errors import ConfigError

MIN_TOKENS = 50  # a short prompt and a response of a word or two
_SCOPES = ("user", "program")


class _LimitSection(msgspec.Struct, frozen=True, kw_only=True):
    requests_per_minute: int = 0
    tokens_per_minute: int = 0
    parallel: int = 0
    budget_usd: float = 0.0
    budget_per: Literal["day", "month", "ever"] = "ever"


def read_limits(sections: Any) -> dict[str, Rules]:
    """Return the limits by account, such as "user alice". Raises ConfigError naming the invalid setting."""
    if not isinstance(sections, Mapping):
        raise ConfigError("limits: must contain sections; write [limits.user.NAME] or [limits.program.NAME]")
    found = {}
    for scope, named in sections.items():
        if scope not in _SCOPES or not isinstance(named, Mapping):
            raise ConfigError(
                f"limits.{scope}: limits are for a user or a program: [limits.user.NAME], "
                "[limits.program.NAME]; put a model's limits in its own section"
            )
        for name, values in named.items():
            found[f"{scope} {name}"] = _rules(f"limits.{scope}.{name}", values)
    return found


def _rules(where: str, values: Any) -> Rules:
    if not isinstance(values, Mapping) or not values:
        raise ConfigError(f"{where}: must be a section with at least one limit, such as requests_per_minute = 60")
    given = parse_section(where, values, _LimitSection)
    for field, value in values.items():
        if isinstance(value, int | float) and not 0 < value < LARGEST / NANO:
            raise ConfigError(f"{where}.{field}: must be above 0, got {value}; leave it out for no limit")
    check_tokens(where, given.tokens_per_minute)
    money = round(given.budget_usd * NANO)
    return Rules(given.requests_per_minute, given.tokens_per_minute, given.parallel, money, given.budget_per)


def check_tokens(where: str, tokens: int | None) -> None:
    """Raise ConfigError if a token limit is too low to admit any request."""
    if tokens and tokens < MIN_TOKENS:
        raise ConfigError(f"{where}.tokens_per_minute: one call needs {MIN_TOKENS} or more, got {tokens}")
