"""What became of an entry, as whoever proposed it is told."""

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


def told(answer: bytes | clients.Outcome | Advanced) -> Outcome:
    """An entry's outcome as other nodes are told of it."""
    if isinstance(answer, bytes):
        return answer
    if type(answer) is clients.Each:
        return [each if isinstance(each, bytes) else _CODES[type(each)] for each in answer.outcomes]
    return answer.session if type(answer) is clients.Opened else _CODES[type(answer)]


def refused_as(error: Exception) -> MeshError | None:
    """What a caller is told when the core takes nothing; None: that this node leads no more, or hands over."""
    if isinstance(error, EntryTooLarge):
        return TooLarge(str(error))
    if isinstance(error, EntryTooDeep):
        return InvalidInput(str(error))
    if isinstance(error, Backlogged):
        return Overloaded(str(error), retry_after_s=0.2)
    return None
