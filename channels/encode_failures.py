"""Recovery from packet encoding errors, so that one bad message does not block the others.

Lone surrogates are escaped (`channels.text`). A message that still cannot be encoded, such as one with a third-party
numeric type, is removed and its caller gets an error.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from channels.envelope import ChunkedMessage, Event, Reliable
from channels.errors import Fault, Malformed
from channels.reliable_delivery import DeliveryState
from channels.text import message_of, with_readable_text

#: Replaces a message whose wrapper must still be sent.
_PLACEHOLDER = Event("", b"", 0.0, 0.0)


def make_encodable(
    messages: list[Any],
    encode: Callable[[Any], object],
    refuse: Callable[[Any, Fault], None],
    order: DeliveryState | None,
) -> list[Any]:
    """Return the messages in order, with unencodable ones repaired or removed.

    `encode(message)` raises on failure. `refuse(message, fault)` reports a removed message to its caller. `order` is
    the reliable delivery state, whose retransmission queue is repaired too.
    """
    sendable = []
    for message in messages:
        try:
            encode(message)
        except Exception as error:
            repaired = _repair(message, encode, refuse, order, error)
            if repaired is not None:
                sendable.append(repaired)
        else:
            sendable.append(message)
    return sendable


def _repair(
    message: Any,
    encode: Callable[[Any], object],
    refuse: Callable[[Any, Fault], None],
    order: DeliveryState | None,
    error: Exception,
) -> Any:
    """Return a replacement for an unencodable message, or None to drop it."""
    wrapped = isinstance(message, Reliable | ChunkedMessage)
    inner: Any = message.message if wrapped else message
    try:
        repaired = with_readable_text(inner)
        encode(repaired)
    except Exception:
        refuse(inner, Fault(Malformed.code, f"the message can't be sent: {message_of(error)}"))
        if not wrapped:
            return None
        repaired = _PLACEHOLDER
    if isinstance(message, ChunkedMessage):
        # A chunk count of 0 makes the receiver discard the partial body.
        return ChunkedMessage(message.transfer, message.chunks if repaired is not _PLACEHOLDER else 0, repaired)
    if isinstance(message, Reliable):
        # The sequence number must still arrive, or the peer would wait for it.
        if order is not None and (unacked := order.waiting.get(message.sequence)) is not None:
            unacked.message = repaired
        return Reliable(message.sequence, message.first, repaired)
    return repaired
