"""Sends the outcomes of a peer's writes back to that peer."""

from __future__ import annotations

import msgspec

from meshnode.errors import to_fault
from meshnode.state.replication.messages import Outcome, Submitted
from meshnode.state.replication.proposal_batches import ProposalBatch
from meshnode.state.replication.proposal_outcomes import rejection_error
from meshnode.state.replication.replica import Replica

_encode = msgspec.msgpack.Encoder().encode


class SubmitResponder:
    """Takes the place of a future for one `Submit` request."""

    __slots__ = ("_number", "_peer", "_replica", "batch")

    def __init__(self, replica: Replica, peer: str, number: int) -> None:
        self._replica = replica
        self._peer = peer
        self._number = number
        self.batch: ProposalBatch | None = None  # None if rejected immediately

    def done(self) -> bool:
        """Return False, since the peer may still be waiting."""
        return False

    def set_result(self, outcomes: list[Outcome]) -> None:
        """Send the outcomes to the peer, in entry order."""
        first_index = 0 if self.batch is None else self.batch.first_index
        answer = Submitted(self._number, outcomes, self._replica.core.state.leader, first_index)
        self._replica.answer(self._peer, _encode(answer))

    def set_exception(self, error: Exception) -> None:
        """Send a rejection of the whole batch to the peer."""
        refused = rejection_error(error)
        fault = None if refused is None else to_fault(refused)
        answer = Submitted(self._number, [], self._replica.core.leader, fault=fault)
        self._replica.answer(self._peer, _encode(answer))
