"""Why a detached run or a sweep is paused, and how to continue it."""

from __future__ import annotations

import enum
import re
import shlex
from collections.abc import Mapping, Sequence

import msgspec
from msgspec.structs import replace

from consensus.machines.ledger import NANO, NONE
from consensus.machines.runs import SWEEP_ID, RunRecord
from meshnode.core.budget_advice import budget_argument
from meshnode.core.legacy_errors import run_of
from meshnode.errors import BudgetUsedUp
from meshnode.mesh import Mesh
from meshnode.models.limits.accounts import format_limit, name_of
from meshnode.models.limits.budget_refusals import BudgetRefusal, advised_limit, limit_command
from meshnode.models.limits.run_budget import account_of_run, advised_run_budget

#: The start of the reason for a pause with the cause `RESTORE`.
AWAITING_HOSTS = "it may have ended after the restored backup, on a host that did not respond in time: "


class PauseCause(enum.StrEnum):
    """The values of `Pause.cause`."""

    USER = "user"
    OWN_BUDGET = "own_budget"
    SWEEP_BUDGET = "sweep_budget"
    PARENT_BUDGET = "parent_budget"
    MESH_BUDGET = "mesh_budget"  # of a model, a user or a program
    UNKNOWN_PRICE = "unknown_price"
    UNMETERED_REQUEST = "unmetered_request"  # no price would help, as for an image
    LIMIT = "limit"  # another limit can never admit a request
    INTERRUPTIONS = "interruptions"  # outages or lost hosts have restarted a job without progress
    RESTORE = "restore"  # a host that may have its result has not responded since a restore
    UNKNOWN = "unknown"  # an earlier release has paused the run, or the details are unreachable


class Pause(msgspec.Struct, frozen=True):
    """Why a run or a sweep is paused.

    Attributes:
        cause: see "Paused runs" in the manual; later releases may add values.
        advice: how to continue, for people.
        account: whose budget is used up, such as "run ID" or "user alice".
        advised_budget_usd: the total to raise it to.
    """

    cause: str
    advice: str
    account: str = ""
    advised_budget_usd: float | None = None


_ADVICE: Mapping[str, str] = {
    PauseCause.USER: "continue with `meshnode runs resume {run}`",
    PauseCause.UNKNOWN_PRICE: "continue with `meshnode runs resume {run} --price {model}=INPUT,OUTPUT`",
    PauseCause.UNMETERED_REQUEST: "submit it again with --reuse {run} and the option that the reason names",
    PauseCause.LIMIT: "after raising that limit, continue with `meshnode runs resume {run}`",
    PauseCause.INTERRUPTIONS: "after fixing that, continue with `meshnode runs resume {run}`",
    PauseCause.RESTORE: "start those that are down; if one is lost, then continue with `meshnode runs resume {run}`",
    PauseCause.UNKNOWN: "continue with `meshnode runs resume {run}`; if its budget is used up, raise --budget-usd",
}


def plain_pause(run_id: str, cause: str, model: str = "") -> Pause:
    """Describe a pause that a higher budget is not known to end. model: the one without a price."""
    return Pause(str(cause), _ADVICE[cause].format(run=run_id, model=shlex.quote(model or "MODEL")))


def pause_of(record: RunRecord, stored: Pause | None) -> Pause | None:
    """Return a run's pause, or None if it is not paused. stored: the one that its last owner stored."""
    if record.status != "paused":
        return None
    if not record.reason:
        return plain_pause(record.run_id, PauseCause.USER)
    if is_awaiting_hosts(record):
        return plain_pause(record.run_id, PauseCause.RESTORE)
    return stored or plain_pause(record.run_id, PauseCause.UNKNOWN)


def is_awaiting_hosts(record: RunRecord) -> bool:
    """Return whether a restored run is paused until its other hosts respond."""
    return record.status == "paused" and record.reason.startswith(AWAITING_HOSTS)


async def budget_pause(mesh: Mesh, run_id: str, error: BudgetUsedUp, refusals: Sequence[BudgetRefusal]) -> Pause:
    """Describe the pause of a run that budgets have stopped."""
    # A run also stops without a refusal, when its own estimate exceeds its budget.
    accounts = {one.account for one in refusals} or {account_of_run(run_of(error))}
    machine = mesh.state.machine
    pauses = [pause for refusal in refusals if (pause := _at_mesh_budget(mesh, refusal))]
    for payer in (run_id, *machine.runs.charged_with(run_id)):
        account = account_of_run(payer)
        record = machine.runs.get(payer)
        budget_usd = (record and record.budget) or machine.ledger.budget(account) / NANO
        if account in accounts and budget_usd:
            usd = await advised_run_budget(mesh, payer, budget_usd, error, refusals)
            advice = f"continue with `meshnode runs resume {payer} --budget-usd {budget_argument(usd)}`"
            pauses.append(Pause(str(_cause_of(run_id, payer)), advice, account, usd))
    return _combined(pauses) or plain_pause(run_id, PauseCause.UNKNOWN)


def budget_reason(mesh: Mesh, pause: Pause, error: BudgetUsedUp) -> str:
    """Return the reason that goes with a `budget_pause`. The error of a mesh budget would repeat its advice."""
    rules = mesh.state.machine.ledger.rules(pause.account)
    if pause.cause != PauseCause.MESH_BUDGET or rules is None:
        return str(error)
    budget = f"the budget of {name_of(pause.account)} is used up ({format_limit(rules, 'money')})"
    return f"{budget}: the rest does not cover the next request"


def sweep_pause(sweep_id: str, members: Sequence[Pause]) -> Pause | None:
    """Combine the pauses of a sweep's members. For each budget, the highest advice holds."""
    distinct: dict[tuple[str, str], Pause] = {}
    for pause in sorted(members, key=lambda one: -(one.advised_budget_usd or 0.0)):
        advice = re.sub(rf"{sweep_id}\.\d+", sweep_id, pause.advice)
        for_sweep = replace(pause, advice=advice) if pause.cause in _ADVICE else pause
        distinct.setdefault((pause.cause, pause.account), for_sweep)
    return _combined(list(distinct.values()))


def _cause_of(run_id: str, payer: str) -> PauseCause:
    if payer == run_id:
        return PauseCause.OWN_BUDGET
    return PauseCause.SWEEP_BUDGET if SWEEP_ID.fullmatch(payer) else PauseCause.PARENT_BUDGET


def _at_mesh_budget(mesh: Mesh, refusal: BudgetRefusal) -> Pause | None:
    rules = mesh.state.machine.ledger.rules(refusal.account) or NONE
    if refusal.account.startswith(account_of_run("")) or refusal.room is None:
        return None
    usd = advised_limit(refusal.room.limit, refusal.room.left, refusal.reservation)
    advice = f"continue with {limit_command(refusal.account, usd, rules.per)}"
    return Pause(str(PauseCause.MESH_BUDGET), advice, refusal.account, usd)


def _combined(pauses: Sequence[Pause]) -> Pause | None:
    """Return the first pause, with the advice of all."""
    return replace(pauses[0], advice="; then ".join(one.advice for one in pauses)) if pauses else None
