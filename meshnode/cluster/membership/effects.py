"""Actions requested by the SWIM core. The service and the simulator perform them in order."""

from __future__ import annotations

from typing import TypeAlias

import msgspec

from meshnode.cluster.membership.messages import Exchange, IdentityHolder, Message, Ping, UserEvent
from meshnode.mesh import MemberChange


class Send(msgspec.Struct, frozen=True):
    """Send a datagram to "host:port". It may be lost. `peer` is the node id there, "" if not known."""

    address: str
    message: Message
    peer: str = ""


class SendReliable(msgspec.Struct, frozen=True):
    """Send a request over the coordination channel and pass the response, if any, to the core.

    The response to an Exchange goes to `finish_exchange`, and the Ack of a Ping to `step`.
    """

    peer: str
    message: Exchange | Ping


class Changed(msgspec.Struct, frozen=True):
    """A member's state or metadata changed."""

    change: MemberChange


class MemberRemoved(msgspec.Struct, frozen=True):
    """A dead or departed member was removed after its retention period."""

    node_id: str


class UserEventReceived(msgspec.Struct, frozen=True):
    """A user event or query arrived for the first time."""

    event: UserEvent


class QueryAnswered(msgspec.Struct, frozen=True):
    """A member responded to query `number`. `payload` is None if it has no result."""

    number: int
    node_id: str
    payload: bytes | None


class DuplicateIdentity(msgspec.Struct, frozen=True):
    """An older process is using this node's identity, so this node must stop."""

    holder: IdentityHolder


class Expelled(msgspec.Struct, frozen=True):
    """The mesh's certificate authority has revoked this node: it must stop."""


Effect: TypeAlias = (
    Send | SendReliable | Changed | MemberRemoved | UserEventReceived | QueryAnswered | DuplicateIdentity | Expelled
)
