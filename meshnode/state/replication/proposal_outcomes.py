"""Converts state machine results and Raft rejections into outcomes for the proposer."""

from __future__ import annotations

from consensus.errors import Backlogged, EntryTooDeep, EntryTooLarge
from consensus.machines.composite import Advanced
from consensus.raft import client_sessions as clients
from meshnode.errors import InvalidInput, MeshError, Overloaded, TooLarge
from meshnode.state.replication.messages import DONE, EXPIRED, MALFORMED, STALE, UNACKNOWLEDGED, Outcome

_CODES: dict[type, int] = {
    clients.Expired: EXPIRED,
    clients.Stale: STALE,
    clients.Unacknowledged: UNACKNOWLEDGED,
    clients.Malformed: MALFORMED,
    clients.Closed: DONE,
    Advanced: DONE,
}


def to_outcome(answer: bytes | clients.Outcome | Advanced) -> Outcome:
    """Convert a state machine result to its wire outcome."""
    if isinstance(answer, bytes):
        return answer
    if type(answer) is clients.CommandOutcomes:
        return [each if isinstance(each, bytes) else _CODES[type(each)] for each in answer.outcomes]
    return answer.session if type(answer) is clients.Opened else _CODES[type(answer)]


def rejection_error(error: Exception) -> MeshError | None:
    """Convert a Raft rejection to a MeshError. Return None if leadership was lost or is being transferred."""
    if isinstance(error, EntryTooLarge):
        return TooLarge(str(error))
    if isinstance(error, EntryTooDeep):
        return InvalidInput(str(error))
    if isinstance(error, Backlogged):
        return Overloaded(str(error), retry_after_s=0.2)
    return None
