"""Has the mesh agree on a limit, or says why it can't yet."""

from __future__ import annotations

from consensus.machines.formats import SINCE
from consensus.machines.ledger import Limit, Limited
from meshnode.errors import InvalidInput
from meshnode.mesh import State


async def agree(state: State, limit: Limit) -> Limited:
    """Limit an account from now on; tells what holds for it. Raises InvalidInput, NoLeader, OutcomeUnknown."""
    try:
        limited = await state.propose(limit)
    except InvalidInput:
        if state.machine.format >= SINCE[Limit]:
            raise
        # A leader of a release that knows no limits only says that it can't read this.
        raise InvalidInput("limits hold once all nodes are upgraded; see `meshnode members --releases`") from None
    assert isinstance(limited, Limited), "what the ledger answers to a Limit"
    return limited
