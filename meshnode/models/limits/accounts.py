"""The accounts that limits apply to, and parsing and formatting of limits: "50/day", "500 a minute"."""

from __future__ import annotations

import hashlib
import re
import socket
from collections.abc import Mapping
from functools import lru_cache
from typing import Any, get_args
from urllib.parse import urlsplit

from consensus.machines.ledger import NANO, Kind, Per, Rules
from consensus.machines.runs import sweep_of
from meshnode.core.config.limits import MIN_TOKENS
from meshnode.core.config.models import ModelSettings
from meshnode.core.text.counts import counted
from meshnode.core.text.money import dollars
from meshnode.core.text.suggestions import did_you_mean
from meshnode.errors import InvalidInput
from meshnode.models.limits.spend_database import SCOPES
from meshnode.models.request_types import Call

#: Config file key -> API field name.
_CONFIGURED = {
    "requests_per_minute": "requests",
    "tokens_per_minute": "tokens",
    "parallel_in_all": "parallel",
    "budget_usd": "budget",
}
_FIELDS = (*SCOPES, "requests", "tokens", "parallel", "budget", "end", *_CONFIGURED, "budget_per")
_BUDGET = re.compile(r"\$?(\d+(?:\.\d+)?)(?: ?(?:usd|\$))?(?:(?:/| a | per )(\w+))?", re.I)


def accounts_of(call: Call) -> tuple[str, ...]:
    """Return all accounts that a request is charged to."""
    origin = call.origin
    return _accounts(call.model, origin.user, origin.program, origin.run, origin.node, origin.inner_run)


@lru_cache(1024)
def _accounts(model: str, user: str, program: str, run: str, node: str, inner_run: str) -> tuple[str, ...]:
    runs = ("run", inner_run), ("run", run and sweep_of(run))
    named = ("user", user), ("program", program), ("run", run), ("node", node), *runs
    return (f"model {model}", *[f"{scope} {name}" for scope, name in named if name])


def server_account(name: str, settings: ModelSettings) -> str:
    """Return the account for learned limits, which endpoints with the same URL, model and API key share."""
    base = (settings.base or settings.api).rstrip("/")
    host = socket.gethostname() if urlsplit(base).hostname in ("localhost", "127.0.0.1", "::1") else ""
    identity = repr((host, base, settings.model or name, settings.key()))
    return f"server {hashlib.sha256(identity.encode()).hexdigest()[:6]} {name}"


def split_server(account: str) -> tuple[str, str | None]:
    """Return the model account and endpoint id of a `server_account`. Any other account is returned with None."""
    if not account.startswith("server "):
        return account, None
    _, endpoint, name = account.split(" ", 2)
    return f"model {name}", endpoint


def configured_rules(settings: ModelSettings) -> Rules:
    """Return the limits set in a model's config section."""
    return Rules(
        settings.requests_per_minute or 0,
        settings.tokens_per_minute or 0,
        settings.parallel_in_all or 0,
        round((settings.budget_usd or 0.0) * NANO),
        settings.budget_per,
    )


def read_budget(text: str) -> tuple[int, Per]:
    """Parse "50/day", "2.50" or "$100 a month" into nanodollars and a period. Raises InvalidInput."""
    found = _BUDGET.fullmatch(text.strip())
    per = (found[2] or "ever").lower() if found is not None else ""
    if found is None or per not in get_args(Per):
        raise InvalidInput(
            f"{text!r} is not a valid budget; give dollars and an optional period: 2.50, 50/day, 1000/month"
        )
    amount = round(float(found[1]) * NANO)
    if amount <= 0:
        raise InvalidInput(f"{text!r} is not a valid budget: it must be above 0; `--end` removes a limit")
    return amount, per  # type: ignore[return-value]  # validated above


def fields_of(given: Mapping[str, Any]) -> dict[str, Any]:
    """Normalize a limit request's fields for `read_rules`, accepting config file keys as aliases.

    Raises InvalidInput for an unknown or duplicate field.
    """
    found: dict[str, Any] = {}
    for name, value in given.items():
        if name not in _FIELDS:
            hint = did_you_mean(name, _FIELDS, cutoff=0.0)
            raise InvalidInput(f"there is no field {name!r}; {hint}")
        if value is None:
            continue
        canonical = _CONFIGURED.get(name, name)
        if canonical in found:
            raise InvalidInput(f"{name} is an alias of {canonical!r}; give only one of them")
        found[canonical] = f"{value:f}" if name == "budget_usd" and isinstance(value, float) else value
    if (per := found.pop("budget_per", None)) is not None:
        if given.get("budget_usd") is None:
            raise InvalidInput("budget_per requires budget_usd; or give both in 'budget', e.g. 50/day")
        found["budget"] = f"{found['budget']}/{per}"
    return found


def read_rules(given: Mapping[str, Any]) -> Rules:
    """Parse user-supplied requests, tokens, parallel (all positive) and budget. Raises InvalidInput."""
    counts = {}
    for kind in ("requests", "tokens", "parallel"):
        amount = given.get(kind)
        if amount is not None and (type(amount) is not int or not 0 < amount < 1 << 50):
            raise InvalidInput(f"{kind}: a limit must be an integer above 0, got {amount!r}; `--end` removes a limit")
        if kind == "tokens" and amount is not None and amount < MIN_TOKENS:
            raise InvalidInput(
                f"tokens: the limit must be at least {MIN_TOKENS} a minute to fit one call, got {amount}"
            )
        counts[kind] = amount or 0
    money, per = read_budget(str(given["budget"])) if given.get("budget") is not None else (0, "ever")
    return Rules(**counts, money=money, per=per)


def format_limit(rules: Rules, kind: Kind) -> str:
    """Format one limit for display."""
    match kind:
        case "requests":
            return f"{rules.requests:,} a minute"
        case "tokens":
            return f"{rules.tokens:,} tokens a minute"
        case "parallel":
            return counted(rules.parallel, "concurrent call")
        case "money":
            return dollars(rules.money / NANO) + ("" if rules.per == "ever" else f" a {rules.per}")


def format_limits(rules: Rules) -> str:
    """Format all of an account's limits for display: "20 a minute, 5.00 USD a day"."""
    return ", ".join(format_limit(rules, kind) for kind in get_args(Kind) if getattr(rules, kind)) or "none"


def limit_fields(rules: Rules) -> dict[str, Any]:
    """Return an account's limits as fields for the HTTP API and the audit log. None means unlimited."""
    return {
        "requests_per_minute": rules.requests or None,
        "tokens_per_minute": rules.tokens or None,
        "parallel": rules.parallel or None,
        "budget_usd": rules.money / NANO if rules.money else None,
        "budget_per": rules.per if rules.money else None,
    }


def name_of(account: str) -> str:
    """Return an account's display name, which omits the "model" prefix."""
    return split_server(account)[0].removeprefix("model ")
