"""Encodes this node's commands for the state machine and decodes their results."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from consensus.machines.composite import (
    Command,
    Result,
    decode_result,
    decode_results,
    encode_all,
    encode_command,
    unpacked_answers,
)
from consensus.machines.values import MAX_TEXT_LENGTH, Refusal
from consensus.machines.variables import Compared, Set, Written
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.errors import InvalidInput, OutcomeUnknown, SessionEnded
from meshnode.recovery import Reason

_PLAIN_BYTES = 48  # size of a Set without its string value
_LARGEST = 1 << 63
_EPOCH_JUMP = 100_000  # a restore raises the log index by more
_TOO_NEW = (("mesh", "format"), ("command", "malformed"))  # the subjects and rules of such rejections
#: These rules come from a variable's declaration. The names of the others mean nothing to a user.
_DECLARED_RULES = ("type", "finite", "ge", "le", "choices")


def refusal_error(refusal: Refusal) -> InvalidInput:
    """Return the error for a command that the state machine rejects."""
    message = refusal.message
    if refusal.rule not in _DECLARED_RULES:
        message = message.removesuffix(f" (rule: {refusal.rule})")
    if refusal.rule == "session":
        return SessionEnded(message)
    if (refusal.subject, refusal.rule) in _TOO_NEW:
        return InvalidInput(message, reason=Reason.NEEDS_UPGRADE)
    return InvalidInput(message, reason=Reason.CONFLICT if refusal.rule == "conflict" else "")


class MachineCommandCodec:
    """Implements `pending_writes.CommandCodec`. `committed` counts the commands that the machine processed.

    `wrote(index, version)` is called with the log index and version of each successful write. Any other command counts
    as one if it may be the first in a new epoch, so that its caller can wait for the restored state.
    """

    def __init__(self, wrote: Callable[[int, int], None]) -> None:
        self.committed = 0
        self.encode = encode_command  # encodes a single command
        self._wrote = wrote
        self._last_index = 0

    def size(self, command: Command) -> int | None:
        """Estimate the size of a packable Set, or return None for any other command.

        Commands that might fail to encode are not packed, so that the error affects only their own caller. Nor is JSON.
        """
        if type(command) is not Set or command.metadata or command.version:
            return None
        value, wall_ms = command.value, command.wall_ms
        if not (command.name.isascii() and command.writer.isascii() and 0 <= wall_ms < _LARGEST):
            return None
        if type(value) is str:
            return _PLAIN_BYTES + len(value) if len(value) <= MAX_TEXT_LENGTH and value.isascii() else None
        is_plain = type(value) is float or type(value) is bool or (type(value) is int and -_LARGEST < value < _LARGEST)
        return _PLAIN_BYTES if is_plain else None

    def encode_all(self, commands: Sequence[Command]) -> bytes:
        """Pack several Sets into one command."""
        return encode_all(commands)  # type: ignore[arg-type]  # Sets: nothing else has a size

    def settle(self, future: asyncio.Future[Result], index: int, answer: bytes) -> None:
        """Resolve the future with the result, InvalidInput if rejected, or OutcomeUnknown if undecodable."""
        try:
            result = decode_result(answer)
        except UNDECODABLE as error:  # raising would leave this and later futures unresolved
            future.set_exception(OutcomeUnknown(f"the write was applied, but its result cannot be decoded ({error})"))
            return
        self.committed += 1  # rejected commands are committed too
        if isinstance(result, Refusal):
            future.set_exception(refusal_error(result))
            return
        if isinstance(result, (Written, Compared)):
            self._wrote(index, result.version)
        elif index > self._last_index + _EPOCH_JUMP:
            self._wrote(index, 0)
        self._last_index = index
        future.set_result(result)

    def results(self, answer: bytes) -> list[Result]:
        """Decode the results of packed Sets that all succeeded."""
        results: list[Result] = decode_results(answer)  # type: ignore[assignment]  # the list is not shared
        return results

    def settled(self, index: int, results: Sequence[Result]) -> None:
        """Count the results and record the newest version written."""
        self.committed += len(results)
        if results:
            self._wrote(index, results[-1].version)  # type: ignore[union-attr]  # a Written

    def answers(self, answer: bytes) -> list[bytes]:
        """Split a packed response into one response per command."""
        return unpacked_answers(answer)
