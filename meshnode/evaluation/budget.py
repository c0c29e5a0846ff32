"""An evaluation's model budget and spending, and diagnosis of the limits that slow it down."""

from __future__ import annotations

import asyncio
import random
import re
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import structlog

from consensus.machines.ledger import NANO, NONE, Limit, Rules
from meshnode.errors import BudgetUsedUp, InvalidInput, MeshError
from meshnode.evaluation.results import Spent
from meshnode.mesh import Mesh, Request
from meshnode.models.advertisements import WhatIsOffered
from meshnode.models.limits import spend_records
from meshnode.models.limits.service import Waiting
from meshnode.models.limits.set_limit import agree
from meshnode.models.retry_waiters import Refusing

log = structlog.get_logger("meshnode.evaluation")

LOOK_S = 2.0
SLOW_S = 25.0  # rows per second; faster runs report no wait reason
ASKED = 16  # nodes per poll; repeated sampling soon finds a congested one
_chance = random.Random()  # leaves the user's seeded global RNG untouched
_USED_UP = re.compile(r"the budget of .+? is used up[^\n]*")


@asynccontextmanager
async def within_budget(mesh: Mesh, run_id: str, budget: float | None) -> AsyncIterator[None]:
    """Limit this run's model spending to `budget` dollars; None means unlimited."""
    if budget is None:
        yield
        return
    if not 0 < budget < 1e6:
        raise InvalidInput(f"budget must be a dollar amount above 0 and below a million, got {budget}")
    account = f"run {run_id}"
    await agree(mesh.state, Limit(account, Rules(money=round(budget * NANO))))
    try:
        yield
    finally:
        try:
            await asyncio.shield(agree(mesh.state, Limit(account, NONE)))
        except MeshError as error:
            log.warning("could not remove the budget of a finished run", run=run_id, error=str(error))


async def spent_on(mesh: Mesh, run_id: str) -> Spent | None:
    """Return a run's spending as reported by the nodes that serve models, or None if there is none or it is unknown."""
    question = spend_records.Spent("run", only=run_id)
    here = mesh.request(mesh.me.node_id, WhatIsOffered(), timeout_s=LOOK_S)
    (offered,) = await asyncio.gather(here, return_exceptions=True)
    if isinstance(offered, BaseException):  # e.g. a mesh without models; must not fail the evaluation
        return None
    answers = await asyncio.gather(
        *(mesh.request(one.node_id, question, timeout_s=LOOK_S) for one in offered if one.offers),
        return_exceptions=True,
    )
    # Older nodes ignore the filter and report all runs.
    sums = [one for told in answers if not isinstance(told, BaseException) for one in told if one.name == run_id]
    if not sums:
        return None
    return Spent(
        usd=sum(one.money for one in sums) / NANO,
        calls=sum(one.calls for one in sums),
        prompt_tokens=sum(one.prompt for one in sums),
        completion_tokens=sum(one.completion for one in sums),
        unpriced_calls=sum(one.unpriced for one in sums),
    )


def used_up(message: str) -> BudgetUsedUp | None:
    """Return the budget error contained in a row's error message, or None."""
    found = _USED_UP.search(message) if "is used up" in message else None
    return None if found is None else BudgetUsedUp(found[0])


async def keep_told(
    mesh: Mesh, done: Callable[[], int], crowded: Callable[[], str | None], tell: Callable[[str | None], None]
) -> None:
    """Report why rows are slow (rate limits, server errors or competing work) until cancelled."""
    while True:
        before = done()
        await asyncio.sleep(LOOK_S)
        tell(await _waiting(mesh) or crowded() if done() - before < SLOW_S * LOOK_S else None)


async def _waiting(mesh: Mesh) -> str | None:
    living = [member.node_id for member in mesh.members() if member.state == "alive"]
    asked = _chance.sample(living, min(ASKED, len(living)))
    if limit := await _most(mesh, asked, Waiting()):
        return f"waiting for {limit}"
    refusal = await _most(mesh, asked, Refusing())
    return f"waiting: {refusal}" if refusal else None


async def _most(mesh: Mesh, nodes: list[str], question: Request[dict[str, int]]) -> str | None:
    """Return the most common wait reason among these nodes."""
    answers = await asyncio.gather(
        *(mesh.request(node, question, timeout_s=LOOK_S) for node in nodes), return_exceptions=True
    )
    found: Counter[str] = Counter()
    for answer in answers:
        if not isinstance(answer, BaseException):  # older or departing nodes fail
            found.update(answer)
    return found.most_common(1)[0][0] if found else None
