"""Decoding valid and malformed state machine responses."""

from __future__ import annotations

import asyncio

import msgspec
import pytest

from consensus.machines.api_keys import RevokeKey
from consensus.machines.formats import FIRST, too_early
from consensus.machines.values import refuse
from consensus.machines.variables import Set, Written, WrittenAll
from meshnode.errors import InvalidInput, OutcomeUnknown
from meshnode.recovery import Reason
from meshnode.state.replication.commands import MachineCommandCodec

encode = msgspec.msgpack.encode


def settle(result: bytes) -> tuple[asyncio.Future[object], list[tuple[int, int]]]:
    wrote: list[tuple[int, int]] = []
    future: asyncio.Future[object] = asyncio.get_running_loop().create_future()
    commands = MachineCommandCodec(lambda index, version: wrote.append((index, version)))
    commands.settle(future, 9, result)  # type: ignore[arg-type]  # of results
    return future, wrote


async def test_response_decodes_to_a_result_or_rejection() -> None:
    future, wrote = settle(encode(Written(7)))
    assert await future == Written(7)
    assert wrote == [(9, 7)]
    future, wrote = settle(encode(refuse("n", "range", "too large").refusal))
    with pytest.raises(InvalidInput, match="too large"):
        await future
    assert wrote == []


async def test_only_a_command_that_is_too_new_asks_for_an_upgrade() -> None:
    answers = {
        encode(too_early(FIRST, RevokeKey("ada"))): Reason.NEEDS_UPGRADE,
        encode(refuse("command", "malformed", "in an earlier release's words").refusal): Reason.NEEDS_UPGRADE,
        encode(refuse("mesh", "key", "no such user (rule: format)").refusal): "",
    }
    assert {answer: settle(answer)[0].exception().reason for answer in answers} == answers


@pytest.mark.parametrize("answer", [b"", b"\xc1", b"\x91\xa1\xff", b"\x91" * 5000, encode(WrittenAll(1, 2))])
async def test_malformed_response_fails_the_write(answer: bytes) -> None:
    future, wrote = settle(answer)
    with pytest.raises(OutcomeUnknown, match="cannot be decoded"):
        await future
    assert wrote == []


def test_only_plain_sets_are_packed() -> None:
    commands = MachineCommandCodec(lambda *_: None)
    for value in (1, 0.5, True, "text", 1 - (1 << 63)):
        assert commands.size(Set("n", value, {}, "me", 1)) is not None
    odd = [Set("n", 1 << 63), Set("n", "ü"), Set("n", 1, {"a": "b"}), Set("n", 1, version=3), Set("n", 1, writer="ü")]
    for each in odd:
        assert commands.size(each) is None
