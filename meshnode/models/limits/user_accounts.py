"""Finds the ledger accounts that limit a user: its own in any spelling, and its copy of the default for each user.

The limit of the user `*` is a template. Each user's first request copies it to an account of its own, so that users do
not share one quota, and nodes lease it like any other account.
"""

from __future__ import annotations

from consensus.machines.ledger import MAX_ACCOUNTS, NONE, Ledger, Limit, Rules
from meshnode.core.task_context import UNKNOWN_USER
from meshnode.errors import InvalidInput
from meshnode.mesh import State
from meshnode.models.limits.set_limit import commit_limit

USER = "user "
DEFAULT = "user *"
COPY_SUFFIX = " (default)"
#: Clients of the shared key can invent user names, which must leave room for other limits.
MAX_ACCOUNTS_WITH_COPIES = MAX_ACCOUNTS * 3 // 4
COMMIT_S = 5.0


async def accounts_of_user(state: State, account: str, *, is_paid: bool) -> list[str]:
    """Return the accounts that limit the user of `account`, updating its copy of the default if necessary.

    Raises InvalidInput for an unknown user's paid request if any user has a budget, NoLeader or OutcomeUnknown.
    """
    ledger = state.machine.ledger
    if account == USER + UNKNOWN_USER:
        if is_paid and any(name.startswith(USER) and known.rules.money for name, known in ledger):
            raise InvalidInput(
                "users have budgets, and this request's user is unknown, because it came from a thread that no running "
                "call started; send it from the call's own thread or a ThreadPoolExecutor, or use session.models"
            )
        return []
    copy = account.lower() + COPY_SUFFIX
    if default_limits(ledger, account) == (ledger.rules(copy) or NONE):
        return [*ledger.spellings(account), copy]
    await state.barrier("linearizable", COMMIT_S)  # an outdated default must not overwrite the copy
    ledger = state.machine.ledger
    if (wanted := default_limits(ledger, account)) != (ledger.rules(copy) or NONE):
        if ledger.get(copy) is None and len(ledger) >= MAX_ACCOUNTS_WITH_COPIES:
            raise InvalidInput("too many users have the default limit; set it again after `--user '*' --end`")
        await commit_limit(state, Limit(copy, wanted))
        await state.barrier("linearizable", COMMIT_S)  # or the request could bypass it
    return [*ledger.spellings(account), copy]


def copies_of_default(ledger: Ledger) -> list[str]:
    """Return every user's copy of the default."""
    return [name for name, _ in ledger if name.startswith(USER) and name.endswith(COPY_SUFFIX)]


def default_limits(ledger: Ledger, account: str) -> Rules:
    """Return the limits of the default that the user's own accounts do not set."""
    if (default := ledger.rules(DEFAULT)) is None:
        return NONE
    rules = [ledger.rules(own) or NONE for own in ledger.spellings(account)]
    kept = {
        kind: 0 if any(getattr(one, kind) for one in rules) else getattr(default, kind)
        for kind in ("requests", "tokens", "parallel", "money")
    }
    return Rules(**kept, per=default.per if kept["money"] else "ever")
