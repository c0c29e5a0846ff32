"""The `models limit` and `spend` commands: mesh-wide rate limits, budgets and costs."""

from __future__ import annotations

from typing import Any

import click

from meshnode.cli.common.options import json_option, unix_time_of
from meshnode.cli.common.output import print_json, print_status, print_table
from meshnode.cli.connection.flags import mesh_options
from meshnode.cli.connection.http_client import get, post
from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.core.text.counts import counted
from meshnode.core.text.money import absent_node_names, amount, dollars, explain_unconfirmed
from meshnode.core.text.suggestions import did_you_mean


@click.command()
@click.argument("model", required=False)
@click.option("--user", metavar="NAME", help="Limit a user instead of a model.")
@click.option("--program", metavar="NAME", help="Limit a program.")
@click.option("--run", metavar="ID", help="Limit an evaluation or a session.")
@click.option("--requests-per-minute", "requests", type=int, metavar="N", help="The maximum requests in any minute.")
@click.option(
    "--tokens-per-minute", "tokens", type=int, metavar="N", help="The maximum input and output tokens in any minute."
)
@click.option("--parallel", type=int, metavar="N", help="The maximum concurrent requests.")
@click.option("--budget", metavar="USD[/day|/month]", help="The budget in dollars: 2.50, 50/day, 1000/month.")
@click.option("--end", is_flag=True, help="Remove this limit, restoring the configured one.")
@mesh_options
@json_option
def limit(node: MeshConnection, as_json: bool, **given: Any) -> None:
    """Set a mesh-wide rate limit or budget.

    Without arguments, list the limits.
    """
    request = {name: value for name, value in given.items() if value}
    # Pass zeros on, so that the node rejects them with an explanation.
    request |= {name: value for name, value in given.items() if value == 0 and value is not False}
    if request:
        rules = post(node, "/models/limits", request)
        if warning := rules.pop("warning", None):
            print_status(f"warning: {warning}")
        if as_json:
            print_json(rules)
        else:
            summary = _format_limits(rules)
            print_status(
                f"from now on: {summary or 'no limit'}{', as it is configured' if summary and given['end'] else ''}"
            )
        if not given["end"]:
            _warn_of_unknown_name(given, node)
        return
    found = get(node, "/models/limits")
    if as_json:
        print_json(found)
        return
    if not found["limits"]:
        print_status("no limits are set; set one: meshnode models limit NAME --requests-per-minute 500 --budget 50/day")
        return
    rows = [(one["for"], one["name"], _format_limits(one), _format_charge(one)) for one in found["limits"]]
    print_table(("for", "name", "limit", "#charged"), rows)
    if any(one.get("spent_usd") for one in found["limits"]):
        print_status("charges include any unconfirmed spend, which `meshnode spend` shows separately")
    for one in found["limits"]:
        if "lost_advice" in one:
            print_status(f"warning: in the budget of {one['for']} {one['name']}, {one['lost_advice']}")
    for what, count in found["waiting"].items():
        print_status(f"{counted(count, 'call')} waiting for {what}")


@click.command()
@click.option(
    "--by", type=click.Choice(["model", "program", "run", "node", "user"]), default="model", show_default=True
)
@click.option("--since", metavar="WHEN", help="Count from a date (2026-12-01), or over a recent period: 12h, 7d.")
@mesh_options
@json_option
def spend(node: MeshConnection, as_json: bool, by: str, since: str | None) -> None:
    """Show spending on the mesh's models."""
    found = get(node, f"/models/spent?by={by}&since={_since(since)}")
    if as_json:
        print_json(found)
    elif found:
        columns = (by, "#USD", "#calls", "#tokens in", "#tokens out")
        print_table(columns, [_row(by, one) for one in found if one[by] or one["calls"]])
        if unpriced := sum(one["unpriced_calls"] for one in found):
            print_status(
                f"{counted(unpriced, 'call')} used models without a known price: set price_input and price_output"
            )
        if unconfirmed := sum(one.get("unconfirmed_usd", 0.0) for one in found):
            print_status(explain_unconfirmed(unconfirmed))
    else:
        print_status("no model was called in that period")
    members = [] if as_json else get(node, "/members")
    down = absent_node_names((one["name"], one["role"], one["state"]) for one in members)
    if down:
        print_status(f"this is a lower bound: it may lack the last records of {', '.join(down[:5])}")


def _warn_of_unknown_name(given: dict[str, Any], node: MeshConnection) -> None:
    """Warn of a limit that may apply to nothing. Jobs and users without a key are unlisted, so only typos show."""
    if given["model"]:
        offered = {one["model"] for one in get(node, "/models")}
        if given["model"] not in offered:
            available = ", ".join(sorted(offered)) or "none"
            hint = did_you_mean(given["model"], offered, end=" ")
            print_status(f"no node offers a model {given['model']!r} at present; {hint}available: {available}")
        return
    hint = ""
    if given["program"]:
        hint = did_you_mean(given["program"], (one["name"] for one in get(node, "/programs")))
    elif given["user"]:
        hint = did_you_mean(given["user"], (one["name"] for one in get(node, "/models/keys")))
    if hint:
        print_status(f"warning: the limit is set for {given['program'] or given['user']!r}; {hint}")


def _row(by: str, one: dict[str, Any]) -> tuple[object, ...]:
    money = None if one["unpriced_calls"] == one["calls"] and not one["usd"] else amount(one["usd"])
    return one[by] or "-", money, one["calls"], one["prompt_tokens"], one["completion_tokens"]


def _format_limits(rules: dict[str, Any]) -> str:
    budget = rules["budget_usd"]
    parts = [
        rules["requests_per_minute"] and f"{counted(rules['requests_per_minute'], 'request')} a minute",
        rules["tokens_per_minute"] and f"{counted(rules['tokens_per_minute'], 'token')} a minute",
        rules["parallel"] and counted(rules["parallel"], "concurrent call"),
        None if budget is None else dollars(budget),
    ]
    summary = ", ".join(filter(None, parts))
    if "endpoint" in rules:
        return f"{summary}, learned from endpoint {rules['endpoint']}"
    return summary + (f" a {rules['budget_per']}" if rules["budget_per"] in ("day", "month") else "")


def _format_charge(limit: dict[str, Any]) -> str | None:
    if "spent_usd" not in limit:
        return None
    if "lost_usd" in limit:
        return f"{dollars(limit['spent_usd'])}, plus {dollars(limit['lost_usd'])} in lost leases"
    return dollars(limit["spent_usd"])


def _since(text: str | None) -> float:
    return 0.0 if text is None else unix_time_of(text, "--since")
