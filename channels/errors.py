"""Channel errors.

    ChannelError
    ├── Unreachable        the peer is unknown, or its link is down
    ├── Overloaded         a limit was reached; the message was rejected, not queued (`retry_after_s`)
    ├── DeadlineExceeded   timed out; the peer may still have acted (also a TimeoutError)
    ├── Refused            the peer responded with an error (identified by `code`)
    │   ├── UnknownCommand     the peer has no handler by that name
    │   └── Malformed          the peer could not decode the message
    ├── TooLarge           the message exceeds a limit and was not sent
    ├── AddressInUse       the port is already in use
    └── Closed             the channel is closed

Each message is one line that says what happened and what to do. Errors are serialized as a `Fault`, and
`error_from_fault` converts them back. Pass a different converter to `open_channels` to raise other exception types.
"""

from __future__ import annotations

import msgspec


class Fault(msgspec.Struct, array_like=True, frozen=True):
    """A typed error on the wire. `code` is snake_case and stable; `retry_after_s` is seconds, 0 = no hint.

    `reason` optionally distinguishes the causes of one code.
    """

    code: str
    message: str
    retry_after_s: float = 0.0
    reason: str = ""


class ChannelError(Exception):
    """Base class of this package's errors."""

    code = "channel_error"

    def __init__(self, message: str, *, retry_after_s: float = 0.0) -> None:
        super().__init__(message)
        self.retry_after_s = retry_after_s


class Unreachable(ChannelError):
    """The peer is unknown here, or its link is down: nothing was delivered."""

    code = "unreachable"


class Overloaded(ChannelError):
    """Rejected because an in-flight limit was reached; safe to retry after `retry_after_s`."""

    code = "overloaded"


class DeadlineExceeded(ChannelError, TimeoutError):
    """The request timed out; the peer may or may not have processed it."""

    code = "deadline_exceeded"


class TooLarge(ChannelError):
    """The message exceeds a limit and was not sent."""

    code = "too_large"


class AddressInUse(ChannelError):
    """The port is in use by another process."""

    code = "address_in_use"


class Closed(ChannelError):
    """The channel is closed."""

    code = "closed"


class Refused(ChannelError):
    """The peer responded with an error, available as `fault`."""

    code = "refused"

    def __init__(self, message: str, *, fault: Fault | None = None, retry_after_s: float = 0.0) -> None:
        super().__init__(message, retry_after_s=retry_after_s)
        self.fault = fault or Fault(self.code, message)


class UnknownCommand(Refused):
    """The peer has no handler by that name."""

    code = "unknown_command"


class Malformed(Refused):
    """The peer could not decode what we sent."""

    code = "malformed"


_BY_CODE: dict[str, type[ChannelError]] = {
    error.code: error for error in (Unreachable, Overloaded, DeadlineExceeded, TooLarge, Closed)
}
_REFUSED: dict[str, type[Refused]] = {error.code: error for error in (UnknownCommand, Malformed)}


def error_from_fault(fault: Fault) -> Exception:
    """Convert a fault to an exception; an unknown code becomes `Refused`."""
    plain = _BY_CODE.get(fault.code)
    if plain is not None:
        return plain(fault.message, retry_after_s=fault.retry_after_s)
    return _REFUSED.get(fault.code, Refused)(fault.message, fault=fault, retry_after_s=fault.retry_after_s)
