"""Batching and retrying of writes, against a fake leader."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from itertools import chain
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from channels.errors import Fault
from consensus.raft import client_sessions as clients
from meshnode.errors import MeshError, OutcomeUnknown, Overloaded
from meshnode.state.replication import write_submission
from meshnode.state.replication.messages import (
    EXPIRED,
    LOST,
    MALFORMED,
    SUBMIT,
    UNACKNOWLEDGED,
    UNKNOWN,
    Propose,
    Proposed,
    Submit,
    Submitted,
)
from meshnode.state.replication.write_submission import MIN_BATCH, WriteSubmitter

LEADER = "leader"


class SubmitHarness:
    """A write submitter with a fake leader that records unanswered requests."""

    def __init__(self) -> None:
        self.requests: list[Submit] = []
        self.applied: list[int] = []
        self.echo = Echo()
        self.has_link = True
        self.leader = LEADER
        self.is_silent = False  # requests get no answer
        self.asked: list[Propose] = []
        mesh: Any = SimpleNamespace(me=SimpleNamespace(node_id="me"), request=self._request)
        self.submission: WriteSubmitter[bytes, bytes] = WriteSubmitter(
            mesh,
            self.echo,
            leader=lambda: self.leader,
            look=self._look,
            on_leader_hint=lambda _: None,
            propose=self._propose,
            send_one_way=self._tell,
            applied=lambda index, _: self.applied.append(index),
        )

    async def open(self) -> None:
        """Write once, so that there is a leader and a session."""
        first = self.submit(b"first")
        await self.until_told(1)
        self.answer()
        assert await first == b"first"

    def submit(self, command: bytes) -> asyncio.Future[bytes]:
        return self.submission.submit(command, 60.0)

    async def until_told(self, count: int) -> None:
        while len(self.requests) < count:  # noqa: ASYNC110 - there is no event to await
            await asyncio.sleep(0.001)

    def commands(self) -> list[list[bytes]]:
        """Return the pending commands, grouped by request."""
        return [list(chain.from_iterable(map(commands_of, each.entries))) for each in self.requests]

    def answer(self, outcomes: list[Any] | None = None, *, source: str = LEADER, fault: Fault | None = None) -> None:
        """Respond to the oldest request, echoing each command by default."""
        request = self.requests.pop(0)
        outcomes = list(map(echo, request.entries)) if outcomes is None else outcomes
        response = Submitted(request.number, outcomes, LEADER, 5, fault)
        self.submission.answered(source, msgspec.msgpack.encode(response))

    def _tell(self, peer: str, command: str, raw: bytes) -> bool:
        assert (peer, command) == (self.leader, SUBMIT)
        if self.has_link:
            self.requests.append(msgspec.msgpack.decode(raw, type=Submit))
        return self.has_link

    async def _request(self, _peer: str, message: Propose, **_: Any) -> Proposed:
        if message.entries == [clients.encode(clients.Open())]:
            return Proposed([7], LEADER, 1)
        self.asked.append(message)
        if self.is_silent:
            await asyncio.get_running_loop().create_future()
        return Proposed(list(map(echo, message.entries)), LEADER, 5)

    async def _look(self) -> None:
        """The leader is known."""

    async def _propose(self, entries: list[bytes]) -> Proposed:
        raise AssertionError(f"this node leads nothing: {entries}")


class Echo:
    """A codec that echoes byte commands. `settled_results` records the results of packed ones."""

    def __init__(self) -> None:
        self.settled_results: list[bytes] = []

    def size(self, command: bytes) -> int | None:
        return None if command.startswith(b"alone") else len(command)

    def encode(self, command: bytes) -> bytes:
        return command

    def encode_all(self, commands: Sequence[bytes]) -> bytes:
        return msgspec.msgpack.encode(list(commands))

    def settle(self, future: asyncio.Future[bytes], index: int, result: bytes) -> None:
        assert index > 0
        future.set_result(result)

    def results(self, result: bytes) -> list[bytes]:
        return self.answers(result)

    def settled(self, index: int, results: list[bytes]) -> None:
        assert index > 0
        self.settled_results += results

    def answers(self, result: bytes) -> list[bytes]:
        return msgspec.msgpack.decode(result, type=list[bytes])


def command_of(entry: bytes) -> clients.Run | clients.Runs:
    return msgspec.msgpack.decode(entry, type=clients.Run | clients.Runs)


def echo(entry: bytes) -> bytes:
    """Build the response to all commands in an entry."""
    held = command_of(entry)
    return held.command if isinstance(held, clients.Run) else held.commands


def commands_of(entry: bytes) -> list[bytes]:
    """The commands in an entry."""
    held = command_of(entry)
    return [held.command] if isinstance(held, clients.Run) else msgspec.msgpack.decode(held.commands, type=list[bytes])


@pytest.fixture
async def asking() -> Any:
    harness = SubmitHarness()
    await harness.open()
    yield harness
    await harness.submission.close()


async def test_single_write_is_sent_immediately(asking: SubmitHarness) -> None:
    future = asking.submit(b"a")
    assert asking.commands() == [[b"a"]]
    asking.answer()
    assert await future == b"a"
    await asyncio.sleep(0)
    assert asking.applied == [5, 5]


async def test_caller_resumes_before_the_local_apply(asking: SubmitHarness) -> None:
    seen: list[list[int]] = []

    async def writer() -> None:
        await asking.submit(b"a")
        seen.append(list(asking.applied))

    task = asyncio.create_task(writer())
    await asking.until_told(1)
    asking.answer()
    await task
    await asyncio.sleep(0)
    assert seen == [[5]]
    assert asking.applied == [5, 5]


async def test_continuous_writes_do_not_starve_the_local_apply(asking: SubmitHarness) -> None:
    first = asking.submit(b"a")
    asking.answer()
    assert await first == b"a"
    asking.submit(b"on its way")
    for number in range(3):
        asking.submit(b"%d" % number)
        await asyncio.sleep(0)
    assert asking.applied == [5, 5]


async def test_writes_are_batched_while_a_request_is_in_flight(asking: SubmitHarness) -> None:
    first, *others = [asking.submit(b"%d" % number) for number in range(4)]
    await asyncio.sleep(0)
    assert asking.commands() == [[b"0"]]
    asking.answer()
    await asking.until_told(1)
    assert asking.commands() == [[b"%d" % number for number in range(1, 4)]]
    asking.answer()
    assert await asyncio.gather(first, *others) == [b"%d" % number for number in range(4)]


async def test_many_writes_use_concurrent_requests(asking: SubmitHarness) -> None:
    futures = [asking.submit(b"%d" % number) for number in range(600)]
    await asking.until_told(3)
    while not all(future.done() for future in futures):
        await asking.until_told(1)
        asking.answer()
    assert [await future for future in futures] == [b"%d" % number for number in range(600)]


async def test_batch_size_counts_recently_answered_writers(asking: SubmitHarness) -> None:
    await asking.open()
    for number in range(1 + 4 * MIN_BATCH):
        asking.submit(b"%d" % number)
    await asyncio.sleep(0)
    asking.answer()  # the first write was sent alone
    assert sum(map(len, asking.commands())) == 4 * MIN_BATCH
    first = len(asking.commands()[0])
    asking.answer()
    again = [asking.submit(b"again") for _ in range(first)]
    while asking.requests:
        asking.answer()
    await asking.until_told(1)
    assert len(asking.commands()[0]) == 2 * MIN_BATCH
    while not all(future.done() for future in again):
        await asking.until_told(1)
        asking.answer()


async def test_writes_move_to_a_new_leader_without_backoff(
    asking: SubmitHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(write_submission, "PAUSE_S", 1000.0)
    monkeypatch.setattr(write_submission, "PAUSE_MAX_S", 1000.0)
    asking.has_link, asking.is_silent = False, True
    write = asking.submit(b"x")
    while not asking.asked:  # noqa: ASYNC110 - there is no event to await
        await asyncio.sleep(0.001)
    asking.leader, asking.has_link = "next", True
    asking.submission.leader_changed()
    await asking.until_told(1)
    asking.answer(source="next")
    assert await write == b"x"


async def test_write_is_resent_unchanged_after_a_lost_link(asking: SubmitHarness) -> None:
    future = asking.submit(b"a")
    before = asking.requests.pop()
    asking.submission.lost("somebody else")
    asking.submission.lost(LEADER)
    await asking.until_told(1)
    assert asking.requests[0].entries == before.entries
    assert asking.requests[0].number != before.number
    asking.answer()
    assert await future == b"a"


async def test_write_is_resent_after_a_timeout(asking: SubmitHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(write_submission, "attempt_s", lambda _: 0.0)
    future = asking.submit(b"a")
    await asking.until_told(2)
    asking.requests.reverse()  # only the newest request is pending
    asking.answer()
    assert await future == b"a"


async def test_foreign_and_duplicate_responses_are_ignored(asking: SubmitHarness) -> None:
    future = asking.submit(b"a")
    request = asking.requests[0]
    asking.answer([b"a lie"], source="somebody else")
    asking.submission.answered(LEADER, b"garbage")
    assert not future.done()
    asking.requests.append(request)
    asking.answer()
    asking.requests.append(request)
    asking.answer([b"too late"])
    assert await future == b"a"


async def test_lost_writes_retry_and_rejected_writes_fail(asking: SubmitHarness) -> None:
    lost = asking.submit(b"a")
    asking.answer([LOST])
    await asking.until_told(1)
    assert asking.commands() == [[b"a"]]
    asking.answer()
    assert await lost == b"a"
    refused = asking.submit(b"b")
    asking.answer([], fault=Fault("overloaded", "too much waits", 0.2))
    with pytest.raises(Overloaded, match="too much waits"):
        await refused


async def test_write_falls_back_to_a_request_without_a_link(asking: SubmitHarness) -> None:
    asking.has_link = False
    assert await asking.submit(b"a") == b"a"
    assert list(map(commands_of, asking.asked[0].entries)) == [[b"a"]]


async def pack(harness: SubmitHarness, *commands: bytes) -> list[asyncio.Future[bytes]]:
    """Writes that go out as one entry."""
    ahead = harness.submit(b"ahead")
    futures = [harness.submit(command) for command in commands]
    harness.answer()
    await ahead
    await harness.until_told(1)
    return futures


async def test_several_writes_are_one_entry_and_have_one_answer(asking: SubmitHarness) -> None:
    futures = await pack(asking, b"a", b"b", b"c")
    (entry,) = asking.requests[0].entries
    held = command_of(entry)
    assert isinstance(held, clients.Runs)
    assert (held.session, held.sequence, held.acknowledged, held.count) == (7, 3, 2, 3)
    asking.answer()
    assert await asyncio.gather(*futures) == [b"a", b"b", b"c"]


async def test_unpackable_write_splits_the_packed_entries(asking: SubmitHarness) -> None:
    futures = await pack(asking, b"a", b"b", b"alone", b"c", b"alone again", b"d", b"e")
    assert list(map(commands_of, asking.requests[0].entries)) == [
        [b"a", b"b"],
        [b"alone"],
        [b"c"],
        [b"alone again"],
        [b"d", b"e"],
    ]
    numbers = [command_of(entry).sequence for entry in asking.requests[0].entries]
    assert numbers == [3, 5, 6, 7, 8]
    asking.answer()
    assert await asyncio.gather(*futures) == [b"a", b"b", b"alone", b"c", b"alone again", b"d", b"e"]


async def test_packed_entry_size_is_bounded(asking: SubmitHarness) -> None:
    large = [bytes([at]) * (100 << 10) for at in range(5)]
    futures = await pack(asking, *large)
    assert [len(commands_of(entry)) for entry in asking.requests[0].entries] == [2, 2, 1]
    asking.answer()
    assert await asyncio.gather(*futures) == large


@pytest.mark.parametrize(
    "outcome", [LOST, UNKNOWN, [LOST, UNKNOWN, UNACKNOWLEDGED], b"\xc1", [b"one"], b"\x91\xc4\x01x"]
)
async def test_packed_writes_are_retried_individually(asking: SubmitHarness, outcome: Any) -> None:
    futures = await pack(asking, b"a", b"b", b"c")
    asking.answer([outcome])
    await asking.until_told(1)
    assert list(map(commands_of, asking.requests[0].entries)) == [[b"a"], [b"b"], [b"c"]]
    assert [command_of(entry).sequence for entry in asking.requests[0].entries] == [3, 4, 5]
    asking.answer()
    assert await asyncio.gather(*futures) == [b"a", b"b", b"c"]


async def test_partly_malformed_response_counts_nothing_twice(asking: SubmitHarness) -> None:
    futures = await pack(asking, b"a", b"b", b"alone", b"c", b"d")
    first, alone, _ = map(echo, asking.requests[0].entries)
    asking.answer([first, alone, b"\xc1"])
    await asking.until_told(1)
    assert list(map(commands_of, asking.requests[0].entries)) == [[b"c"], [b"d"]]
    asking.answer()
    assert await asyncio.gather(*futures) == [b"a", b"b", b"alone", b"c", b"d"]
    assert asking.echo.settled_results == []  # each was settled by itself


async def test_packed_writes_may_have_different_outcomes(asking: SubmitHarness) -> None:
    futures = await pack(asking, b"a", b"b", b"c")
    asking.answer([[b"a", LOST, b"c"]])
    assert await futures[0] == b"a"
    assert await futures[2] == b"c"
    await asking.until_told(1)
    assert list(map(commands_of, asking.requests[0].entries)) == [[b"b"]]
    asking.answer()
    assert await futures[1] == b"b"


async def test_abandoning_one_packed_write_spares_the_others(asking: SubmitHarness) -> None:
    futures = await pack(asking, b"a", b"b", b"c")
    futures[1].cancel()
    asking.answer()
    assert await futures[0] == b"a"
    assert await futures[2] == b"c"
    last = asking.submit(b"d")
    await asking.until_told(1)
    assert command_of(asking.requests[0].entries[0]).acknowledged == 5
    asking.answer()
    assert await last == b"d"


async def test_in_doubt_write_does_not_move_to_a_new_session(asking: SubmitHarness) -> None:
    futures = await pack(asking, b"a", b"b")
    asking.answer([[UNKNOWN, LOST]])
    await asking.until_told(1)
    asking.answer([EXPIRED, EXPIRED])
    with pytest.raises(OutcomeUnknown):
        await futures[0]
    await asking.until_told(1)
    assert list(map(commands_of, asking.requests[0].entries)) == [[b"b"]]
    asking.answer()
    assert await futures[1] == b"b"


async def test_write_the_leader_cannot_decode_fails(asking: SubmitHarness) -> None:
    write = asking.submit(b"x")
    asking.answer([MALFORMED])
    with pytest.raises(MeshError, match="run the same version of meshnode on all nodes"):
        await write
