"""Consensus errors and how to handle them.

    ConsensusError
      Refused                 the request was rejected and will never be applied: safe to retry
        NotLeader             retry at `leader` (None if unknown)
        TransferUnderWay      a leadership transfer is in progress: retry shortly
        Backlogged            too much uncommitted data: retry later
        EntryTooLarge         the command exceeds the size limit: do not retry
        EntryTooDeep          the command exceeds the nesting limit: do not retry
        ChangeRefused         the membership change or transfer is not allowed now
      OutcomeUnknown          may or may not have been applied: retry only in a client session, which deduplicates
      ProtocolViolation       a peer violated the protocol: the message is rejected and the state unchanged

A violated internal invariant raises AssertionError instead and stops the node.
"""

from __future__ import annotations


class ConsensusError(Exception):
    """Base class of consensus errors."""


class Refused(ConsensusError):
    """The request was rejected and will never be applied."""


class NotLeader(Refused):
    """The operation requires the leader; `leader` is the last one known to this node."""

    def __init__(self, leader: str | None) -> None:
        self.leader = leader
        super().__init__(f"not the leader; retry at {leader}" if leader else "not the leader, and none is known")


class TransferUnderWay(Refused):
    """Proposals are rejected while leadership is being transferred to `target`."""

    def __init__(self, target: str) -> None:
        self.target = target
        super().__init__(f"leadership is being transferred to {target}")


class Backlogged(Refused):
    """Uncommitted proposals exceed the size limit."""

    def __init__(self, waiting: int, limit: int) -> None:
        super().__init__(f"{waiting} bytes are waiting to be committed; the limit is {limit}")


class EntryTooLarge(Refused):
    """The command exceeds the size limit."""

    def __init__(self, size: int, limit: int) -> None:
        super().__init__(f"a command of {size} bytes is above the limit of {limit}")


class EntryTooDeep(Refused):
    """A command that nests deeper than `limit` levels."""

    def __init__(self, limit: int) -> None:
        super().__init__(f"a command nests deeper than the limit of {limit} levels")


class ChangeRefused(Refused):
    """The membership change or leadership transfer is not possible now; the message gives the reason."""


class OutcomeUnknown(ConsensusError):
    """The command may or may not have been applied."""


class ProtocolViolation(ConsensusError):
    """The peer `source` sent a message that violates the protocol."""

    def __init__(self, source: str, what: str) -> None:
        self.source = source
        super().__init__(f"{source}: {what}")
