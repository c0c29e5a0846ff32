"""Options that several commands share."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterable
from datetime import datetime
from typing import Any

import click

_DURATION = re.compile(r"(\d+(?:\.\d+)?)\s*([smhdw])")
_UNITS_S = {"s": 1, "m": 60, "h": 3600, "d": 86_400, "w": 7 * 86_400}
_OPTION = re.compile(r"--?[a-z][\w-]*(=.*)?", re.IGNORECASE | re.DOTALL)


json_option = click.option("--json", "as_json", is_flag=True, help="Print one JSON value on stdout.")
runs_option = click.option(
    "--runs", "url", metavar="URL", help="The run store: sqlite:///FILE, file://DIR, postgresql://…"
)


def budget_option[C: Callable[..., Any]](*names: str, description: str) -> Callable[[C], C]:
    """Return `--budget-usd`. names: its aliases and parameter name."""
    return click.option("--budget-usd", *names, metavar="USD", type=float, callback=_check_budget, help=description)


def _check_budget(_context: click.Context, _parameter: click.Parameter, budget: float | None) -> float | None:
    if budget is not None and not 0 < budget < float("inf"):  # NaN and infinity would encode as null, meaning no limit
        raise click.BadParameter(f"expected dollars above 0, got {budget}", param_hint="--budget-usd")
    return budget


class DashValueCommand(click.Command):
    """A command whose arguments may start with a dash, such as -1 or "- be brief". Only `-word` is an option.

    A value that looks like an option must follow `--`, as usual.
    """

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Move positional values after `--`, so that click takes them literally."""
        options = [one for one in self.get_params(ctx) if isinstance(one, click.Option)]
        with_value = {flag for one in options if not one.is_flag for flag in one.opts}
        given: list[str] = []
        values: list[str] = []
        words = iter(args)
        for word in words:
            if word == "--":
                values += words
            elif not _OPTION.fullmatch(word):
                values.append(word)
            else:
                given.append(word)
                if word in with_value:
                    value = next(words, None)
                    if value is None:
                        return super().parse_args(ctx, given)  # click reports the missing value
                    given.append(value)
        return super().parse_args(ctx, [*given, "--", *values])


def _parse_prices(_context: click.Context, _option: click.Parameter, texts: Iterable[str]) -> dict[str, list[float]]:
    prices = {}
    for text in texts:
        if (found := re.fullmatch(r"(\S+)=(\d*\.?\d+)(?:[,/:](\d*\.?\d+))?", text)) is None:
            raise click.BadParameter(f"{text!r} is not MODEL=INPUT,OUTPUT; for example: my-model=0.15,0.60")
        prices[found[1]] = [float(found[2]), float(found[3] or found[2])]
    return prices


price_option = click.option(
    "--price",
    "prices",
    metavar="MODEL=INPUT,OUTPUT",
    multiple=True,
    callback=_parse_prices,
    help="USD per million tokens for a model without a known price; repeat for more.",
)


def pairs_of(texts: Iterable[str], flag: str, example: str) -> dict[str, str]:
    """Parse the K=V values of a repeatable flag. Raises BadParameter with the flag and an example."""
    found = {}
    for text in texts:
        key, equals, value = text.partition("=")
        if not equals or not key.strip():
            raise click.BadParameter(f"{text!r} is not K=V; for example: {example}", param_hint=flag)
        found[key.strip()] = value
    return found


def seconds_of(text: str, flag: str) -> float:
    """Parse a duration; a plain number is seconds. Raises BadParameter."""
    found = _DURATION.fullmatch(text.strip()) or _DURATION.fullmatch(f"{text.strip()}s")
    if found is None or not float(found[1]):
        raise click.BadParameter(f"{text!r} is not a duration above 0; write 90, 30m or 12h", param_hint=flag)
    return float(found[1]) * _UNITS_S[found[2]]


def unix_time_of(text: str, flag: str, *, future: bool = False) -> float:
    """Parse an ISO date, or a duration before now (after now, with `future`). Raises BadParameter."""
    if found := _DURATION.fullmatch(text.strip()):
        return time.time() + float(found[1]) * _UNITS_S[found[2]] * (1 if future else -1)
    try:
        return datetime.fromisoformat(text).timestamp()
    except ValueError:
        raise click.BadParameter(
            f"{text!r} is not a date or duration; write 2026-12-01, 12h or 7d", param_hint=flag
        ) from None
