"""Rate limits, budgets and spend reports over HTTP.

GET /models/limits    each limit's scope, rules and spent budget, and the waiting requests. ?model=NAME filters by
                      model and adds this node's retry backoffs as "refused": {reason: seconds}
POST /models/limits   {"model" (or user, program, run, node): name, "requests", "tokens", "parallel", "budget"};
                      config file keys also work. "end": true reverts to the configured limit
GET /models/spent     mesh-wide totals: ?by=model|program|run|node|user&since=UNIX_TIME&only=NAME
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any, get_args

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from consensus.machines.composite import Machine
from consensus.machines.ledger import NANO, NONE, Account, Limit, Period, Rules
from consensus.machines.runs import sweep_of
from meshnode.core.budget_advice import budget_argument
from meshnode.core.server_audit import audit_on_server
from meshnode.core.text.money import dollars
from meshnode.detached.follow_up import resume_covered_runs
from meshnode.errors import InvalidInput
from meshnode.gateway.http.request_body import parse_body
from meshnode.mesh import Mesh
from meshnode.models.limits.accounts import fields_of, limit_fields, read_rules, split_server
from meshnode.models.limits.budget_refusals import limit_command
from meshnode.models.limits.lost_leases import lost_leases
from meshnode.models.limits.quota_waiters import quota_waiters
from meshnode.models.limits.remove_limit import end
from meshnode.models.limits.set_limit import commit_limit
from meshnode.models.limits.spend_database import SCOPES
from meshnode.models.limits.spend_records import By as SumsBy
from meshnode.models.limits.spend_records import GetSpend
from meshnode.models.limits.spend_replication import spend_report
from meshnode.models.limits.user_accounts import USER
from meshnode.models.routing.advertisements import Offer
from meshnode.server.persistence_warning import persistence_warning
from meshnode.server.responses import json_response
from meshnode.server.routes import node_of

MAX_BODY_BYTES = 64 * 1024
REQUEST_TIMEOUT_S = 5.0


async def list_limits(request: Request) -> Response:
    """List all limits and the requests waiting for them across the mesh."""
    node = node_of(request)
    model = request.query_params.get("model")
    state = node.mesh.state
    await state.freshness.require_known()
    waiting = await quota_waiters(node.mesh, REQUEST_TIMEOUT_S)
    period = node.models.limits.calendar.period
    limits = [
        _described(node.mesh, account, known, period(account, known.rules.per))
        for account, known in state.machine.ledger
        if model is None or split_server(account)[0] == f"model {model}"
    ]
    names = {sweep_of(one.run_id) or one.run_id: one.spec.name for one in state.machine.runs}
    for one in limits:
        if one["for"] == "run" and names.get(one["name"]):
            one["run_name"] = names[one["name"]]
    if model is None:
        return json_response({"limits": limits, "waiting": dict(waiting)})
    model_waiting = {
        why: calls for why, calls in waiting.items() if limits and why.startswith(f"the limit of {model}: ")
    }
    return json_response({"limits": limits, "waiting": model_waiting, "refused": node.models.waits(model)})


async def set_limit(request: Request) -> Response:
    """Set or remove a limit."""
    node = node_of(request)
    given = fields_of(await parse_body(request, dict[str, Any], MAX_BODY_BYTES))
    scopes = [scope for scope in SCOPES if given.get(scope)]
    if len(scopes) != 1:
        raise InvalidInput(f"specify exactly one scope for the limit: {', '.join(SCOPES[:-1])} or {SCOPES[-1]}")
    account = f"{scopes[0]} {given[scopes[0]]}"
    state = node.mesh.state
    if given.get("end"):
        remaining = limit_fields(await end(node.mesh, account))
        await audit_on_server(node.mesh, "limit.remove", target=account, **remaining)
        await resume_covered_runs(node.mesh)
        return json_response(remaining)
    rules = read_rules(given)
    if rules == NONE:
        raise InvalidInput("specify a limit: requests or tokens per minute, parallel calls, or a budget")
    if scopes[0] == "model":
        reject_model_group(given["model"], (offer for _, offer in node.models.offers()))
    await state.barrier("linearizable")  # the new rules are merged with the current ones
    if scopes[0] == "user":
        account = _spelling_in_use(state.machine, account)
    known = state.machine.ledger.get(account)
    limited = await commit_limit(state, Limit(account, rules if known is None else rules.over(known.ordered)))
    await audit_on_server(node.mesh, "limit.set", target=account, **limit_fields(limited.rules))
    await resume_covered_runs(node.mesh)
    lost = "this budget and its spend are lost" if limited.rules.money else "this limit is lost"
    return json_response(limit_fields(limited.rules) | persistence_warning(node, lost))


async def get_spend(request: Request) -> Response:
    """Return the total spend of all nodes, including departed ones. `?by=run&only=RUN` selects one run."""
    node = node_of(request)
    by, only = request.query_params.get("by", "model"), request.query_params.get("only", "")
    if by not in get_args(SumsBy):
        raise InvalidInput(f"by: must be one of {', '.join(get_args(SumsBy))}, not {by[:50]!r}")
    try:
        since = float(request.query_params.get("since", "0"))
    except ValueError:
        since = math.nan
    if not math.isfinite(since):
        raise InvalidInput("since: must be a Unix time in seconds")
    query = GetSpend(by, since, only)  # type: ignore[arg-type]  # validated above
    ordered = await spend_report(node.mesh, query, REQUEST_TIMEOUT_S)
    names = {member.node_id: member.name for member in node.members()} if by == "node" else {}
    return json_response(
        [
            {
                by: names.get(one.name, one.name),
                "usd": one.reported / NANO,
                "calls": one.calls,
                "prompt_tokens": one.prompt,
                "completion_tokens": one.completion,
                "unpriced_calls": one.unpriced,
                **({"unconfirmed_usd": one.cut_off / NANO} if one.cut_off else {}),
            }
            for one in ordered
        ]
    )


def _spelling_in_use(machine: Machine, account: str) -> str:
    """Return a user's account as the ledger or else its key spells it, since the ledger compares exactly."""
    known, key = machine.ledger.spellings(account), machine.api_keys.of_user(account.removeprefix(USER))
    if known:
        return account if account in known else known[0]
    return account if key is None else USER + key.user


def reject_model_group(model: str, offers: Iterable[Offer]) -> None:
    """Raise InvalidInput if the model is a group, because requests are charged to its members."""
    if any(offer.model == model and offer.chooses for offer in offers):
        raise InvalidInput(f"{model} is a model group, and calls are charged to its members; limit those instead")


def _described(mesh: Mesh, account: str, state: Account, number: int) -> dict[str, Any]:
    account, endpoint = split_server(account)
    scope, _, name = account.partition(" ")
    rules = state.rules
    period = state.periods.get(number)
    spent = {}
    if period is not None and rules.money:
        spent = {"spent_usd": period.spent() / NANO, **_lost_fields(mesh, account, rules, period)}
    # The server's own limit is stricter than the configured and manual ones.
    learned = {"learned": True} if rules != state.ordered.over(state.configured) else {}
    return {
        "for": scope,
        "name": name,
        **limit_fields(rules),
        **spent,
        **learned,
        **({"endpoint": endpoint} if endpoint else {}),
    }


def _lost_fields(mesh: Mesh, account: str, rules: Rules, period: Period) -> dict[str, Any]:
    """Describe the part of a budget that unresponsive nodes hold, with the remedy."""
    lost = lost_leases(mesh, period)
    if lost is None:
        return {}
    left = max(0, rules.money - period.spent() - lost.money)
    advice = f"{lost.description}; {dollars(left / NANO)} is left without it"
    if left < lost.money:  # the ledger does not know why a budget was raised
        remedy = _how_to_raise(mesh, account, rules, lost.money)
        advice += f"; unless you have already made up for it, raise the budget{remedy}"
    return {"lost_usd": lost.money / NANO, "lost_advice": advice}


def _how_to_raise(mesh: Mesh, account: str, rules: Rules, money: int) -> str:
    """Return the end of a sentence, with the command that adds an amount to a budget if there is one."""

    def raised(budget: float) -> float:
        return math.ceil((budget + money) / NANO * 100) / 100

    scope, _, name = account.partition(" ")
    if scope != "run":
        later = "" if rules.per == "ever" else f", and lower it again the next {rules.per}"
        return f"{later}: {limit_command(account, raised(rules.money), rules.per)}"
    record = mesh.state.machine.runs.get(name)
    if record is None or record.budget is None:
        return " when you resume that run"
    return f": `meshnode runs resume {name} --budget-usd {budget_argument(raised(record.budget * NANO))}`"


ROUTES = [
    Route("/models/limits", list_limits),
    Route("/models/limits", set_limit, methods=["POST"]),
    Route("/models/spent", get_spend),
]
