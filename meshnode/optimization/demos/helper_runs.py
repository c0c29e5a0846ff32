"""Has faster validators make the runs from which a slow or small one builds its candidates.

The slow one signs those candidates, so a liar that made their runs would exceed its quota. If t validators may lie,
t + 1 disjoint teams therefore make each run, and it counts only if they all agree.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

from meshnode.core.serialization import pack
from meshnode.errors import MeshError
from meshnode.optimization.concurrency import run_all
from meshnode.optimization.demos.round_evaluations import Call, RoundEvaluations


class Helpers(NamedTuple):
    """teams: see `pace.helper_teams`. until: the loop time after which teams that may lie are not waited for."""

    teams: Sequence[Sequence[str]]
    until: float


NO_HELPERS = Helpers((), 0.0)


async def run_with_help(evaluations: RoundEvaluations, calls: Sequence[Call], helpers: Helpers, **changes: Any) -> None:
    """Do `evaluations.run`, but make only those calls here for which the helpers have no trusted row."""
    if len(helpers.teams) == 1:
        await evaluations.run(calls, helpers=helpers.teams[0], **changes)
    elif helpers.teams and asyncio.get_running_loop().time() < helpers.until:
        missing = [call for call in calls if call.key not in evaluations.rows]
        await _adopt_agreed_rows(evaluations, missing, helpers, **changes)
    await evaluations.run(calls, **changes)


async def _adopt_agreed_rows(
    evaluations: RoundEvaluations, calls: Sequence[Call], helpers: Helpers, **changes: Any
) -> None:
    async def run(team: Sequence[str]) -> None:
        await evaluations.run([_copy_for(team, call) for call in calls], helpers=team, **changes)

    with contextlib.suppress(TimeoutError, MeshError):  # a liar may stall or fail; a real error recurs on this node
        async with asyncio.timeout_at(helpers.until):
            await run_all([partial(run, team) for team in helpers.teams])
    for call in calls:
        found = [evaluations.rows.get(_copy_for(team, call).key) for team in helpers.teams]
        rows = [row for row in found if row is not None]
        results = {pack([row.error is None, row.score, row.prediction]) for row in rows}
        if len(rows) == len(helpers.teams) and len(results) == 1:
            evaluations.rows[call.key] = rows[0]


def _copy_for(team: Sequence[str], call: Call) -> Call:
    return call._replace(key=call.key + pack(list(team)))
