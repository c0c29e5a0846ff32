"""The wire format: one packet of typed messages per peer and loop tick.

Every message is a MessagePack array that starts with its kind. Fields may only be appended, with defaults, so older
readers skip unknown fields and newer ones fill in missing fields. Any other change must increment `VERSION`.

`timestamp`, `deadline` and `Packet.sent_at` are seconds on the *sender's* wall clock. The receiver uses `deadline -
sent_at` as the time remaining when the packet was sent, so clock skew does not matter.
"""

from __future__ import annotations

from typing import Any, TypeAlias

import msgspec

from channels.errors import Fault

VERSION = 1


class Request(msgspec.Struct, array_like=True, tag=1, gc=False):
    """A request for a single or streamed response. `id` is unique within the sending process."""

    id: int
    command: str
    args: bytes
    timestamp: float
    deadline: float
    stream: bool = False
    context: dict[str, str] | None = None


class Response(msgspec.Struct, array_like=True, tag=2, gc=False):
    """The response to request `id`: the result bytes if `success`, otherwise a fault."""

    id: int
    success: bool
    result: bytes | Fault


class Part(msgspec.Struct, array_like=True, tag=3, gc=False):
    """Part `index` (from 0) of the streamed reply to request `id`."""

    id: int
    index: int
    body: bytes


class End(msgspec.Struct, array_like=True, tag=4, gc=False):
    """Ends the streamed response to request `id` after `count` parts; `fault` is set if it failed."""

    id: int
    count: int
    fault: Fault | None = None


class Cancel(msgspec.Struct, array_like=True, tag=5, gc=False):
    """Cancels request `id`."""

    id: int


class Credit(msgspec.Struct, array_like=True, tag=6, gc=False):
    """Grants the producer of stream `id` credit for `parts` more parts."""

    id: int
    parts: int


class Event(msgspec.Struct, array_like=True, tag=7, gc=False):
    """A command without a response (a cast).

    On real_time, `sequence` numbers the sender's events from 1 to detect late arrivals, and only the newest queued
    event per `key` is sent. Other channels leave both at their defaults.
    """

    command: str
    args: bytes
    timestamp: float
    deadline: float
    sequence: int = 0
    key: str = ""


class Publish(msgspec.Struct, array_like=True, tag=8, gc=False):
    """The publisher's message number `sequence` (from 1) on `topic`."""

    topic: str
    sequence: int
    body: bytes
    timestamp: float
    deadline: float
    key: str = ""


class Subscribe(msgspec.Struct, array_like=True, tag=9, gc=False):
    """All of the sender's subscriptions: the number of messages to replay, by prefix. Resent periodically."""

    prefixes: dict[str, int]


class Ack(msgspec.Struct, array_like=True, tag=10, gc=False):
    """Cumulative acknowledgment of all messages of `epoch` up to `sequence`."""

    epoch: int
    sequence: int


class Chunk(msgspec.Struct, array_like=True, tag=11, gc=False):
    """A piece of a large body, `size` bytes in all; the bytes are the packet's second frame.

    `responses` names the receiver's calls whose large responses were queued since the previous chunk.
    """

    transfer: int
    index: int
    size: int
    responses: tuple[int, ...] = ()


class ChunkAck(msgspec.Struct, array_like=True, tag=12, gc=False):
    """Acknowledges chunk `index` of a transfer. A fault rejects the rest of the transfer."""

    transfer: int
    index: int
    fault: Fault | None = None


class Window(msgspec.Struct, array_like=True, tag=13, gc=False):
    """Limits the receiver to `in_flight` outstanding requests to the sender."""

    in_flight: int


class Goodbye(msgspec.Struct, array_like=True, tag=14, gc=False):
    """Fails the receiver's pending requests: the sender could not decode a packet, or lost the link for responses."""

    fault: Fault


class ChunkedMessage(msgspec.Struct, array_like=True, tag=15, gc=False):
    """A message whose body was sent ahead in `chunks` chunks; its own body field is empty."""

    transfer: int
    chunks: int
    message: Request | Response | Part | Event


class Reliable(msgspec.Struct, array_like=True, tag=16, gc=False):
    """Message number `sequence` of the sender's epoch, to be delivered once and in order.

    `first` is the lowest sequence number that the sender can still retransmit. A receiver that expects a lower one, or
    is new to this epoch, continues from there.
    """

    sequence: int
    first: int
    message: Request | Response | Part | End | Cancel | Credit | Event | Publish


class SequenceTrailer(msgspec.Struct, array_like=True, tag=17, gc=False):
    """The trailer that orders packets across ZeroMQ and a direct link (`channels.direct_link`).

    `place` is the sequence number and `taken` a cumulative acknowledgment. Only sent to a peer with a direct link.
    """

    place: int
    taken: int


Message: TypeAlias = (
    Request
    | Response
    | Part
    | End
    | Cancel
    | Credit
    | Event
    | Publish
    | Subscribe
    | Ack
    | Chunk
    | ChunkAck
    | Window
    | Goodbye
    | ChunkedMessage
    | Reliable
    | SequenceTrailer
)


class Packet(msgspec.Struct, array_like=True):
    """The messages from one node to another in one tick. `epoch` is chosen randomly at each node start."""

    version: int
    epoch: int
    sent_at: float
    messages: list[Message]


def size_of(message: Any) -> int:
    """Return the size of a message's body in bytes."""
    if type(message) is Reliable:
        message = message.message
    kind = type(message)
    if kind is Publish or kind is Part:
        return len(message.body)
    if kind is Request or kind is Event:
        return len(message.args)
    return len(message.result) if kind is Response and message.success else 0
