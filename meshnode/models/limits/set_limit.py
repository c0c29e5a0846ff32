"""Commits a limit to the replicated ledger."""

from __future__ import annotations

from consensus.machines.ledger import Limit, Limited
from meshnode.errors import InvalidInput
from meshnode.mesh import State
from meshnode.recovery import Reason


async def commit_limit(state: State, limit: Limit) -> Limited:
    """Commit a limit and return the account's effective rules. Raises InvalidInput, NoLeader, OutcomeUnknown."""
    try:
        limited = await state.propose(limit)
    except InvalidInput as error:
        if error.reason != Reason.NEEDS_UPGRADE:
            raise
        # A leader from a release without limits only reports a decode error.
        raise InvalidInput(
            "limits are available once all nodes are upgraded; see `meshnode members --releases`"
        ) from None
    assert isinstance(limited, Limited), "the ledger must return Limited for Limit"
    return limited
