"""What becomes of a packet that can't be encoded: one message in it is to blame, and no other may wait behind that one.

Text that UTF-8 can't carry is written as `channels.text` has it. What still can't be encoded (a number of another
library's own type, say) is taken out, and whoever waits for it is told.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from channels.envelope import Event, Reliable, Whole
from channels.errors import Fault, Malformed
from channels.reliable_delivery import Order
from channels.text import message_of, with_readable_text

#: Stands where something must.
_NOTHING = Event("", b"", 0.0, 0.0)


def sift(
    messages: list[Any], encode: Callable[[Any], object], refuse: Callable[[Any, Fault], None], order: Order | None
) -> list[Any]:
    """The messages as they can be sent, in their order.

    encode(message): raises if that can't be done. refuse(message, fault): tells whoever waits for what is taken out.
    order: acknowledged delivery's, which keeps its messages to send them again.
    """
    sendable = []
    for message in messages:
        try:
            encode(message)
        except Exception as error:
            mended = _mend(message, encode, refuse, order, error)
            if mended is not None:
                sendable.append(mended)
        else:
            sendable.append(message)
    return sendable


def _mend(
    message: Any,
    encode: Callable[[Any], object],
    refuse: Callable[[Any, Fault], None],
    order: Order | None,
    error: Exception,
) -> Any:
    """What goes in a message's place; None: nothing needs to."""
    wrapped = isinstance(message, Reliable | Whole)
    inner: Any = message.message if wrapped else message
    try:
        mended = with_readable_text(inner)
        encode(mended)
    except Exception:
        refuse(inner, Fault(Malformed.code, f"it can't be sent: {message_of(error)}"))
        if not wrapped:
            return None
        mended = _NOTHING
    if isinstance(message, Whole):
        # Of no chunks: what has come of its body is forgotten there.
        return Whole(message.transfer, message.chunks if mended is not _NOTHING else 0, mended)
    if isinstance(message, Reliable):
        # Its number must arrive, or the peer would wait for it.
        if order is not None and (kept := order.waiting.get(message.sequence)) is not None:
            kept.message = mended
        return Reliable(message.sequence, message.first, mended)
    return mended
