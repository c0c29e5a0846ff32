"""Linearizable reads share read index requests but have their own deadlines."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import msgspec
import pytest

from meshnode.errors import Closed, NoLeader
from meshnode.state.replication.linearizable_reads import FEW, ReadBarriers, ReadIndexRequests
from meshnode.state.replication.messages import SUBMIT, Submit, Submitted


class ReadHarness:
    """Read barriers whose index requests the test answers."""

    def __init__(self) -> None:
        self.questions: list[asyncio.Future[int | None]] = []
        self.applied = 0
        self.barriers = ReadBarriers(ask=self.ask, applied=lambda: self.applied)

    def ask(self) -> asyncio.Future[int | None]:
        self.questions.append(asyncio.get_running_loop().create_future())
        return self.questions[-1]

    async def asked(self, count: int) -> None:
        while len(self.questions) < count:  # noqa: ASYNC110 - the round is begun within a few turns of the loop
            await asyncio.sleep(0)


@pytest.fixture
async def asking() -> AsyncIterator[ReadHarness]:
    harness = ReadHarness()
    yield harness
    await harness.barriers.close()


async def test_reads_that_come_during_a_round_wait_for_the_next(asking: ReadHarness) -> None:
    early = [asking.barriers.wait(60), asking.barriers.wait(60)]
    await asking.asked(1)
    late = asking.barriers.wait(60)
    asking.questions[0].set_result(0)
    await asyncio.gather(*early)
    await asking.asked(2)
    assert not late.done()
    asking.questions[1].set_result(0)
    await late


async def test_rounds_are_pipelined_under_load(asking: ReadHarness) -> None:
    first = [asking.barriers.wait(60) for _ in range(FEW)]
    assert len(asking.questions) == 1, "it leaves at once"
    second = [asking.barriers.wait(60) for _ in range(FEW)]
    assert len(asking.questions) == 2
    third = [asking.barriers.wait(60) for _ in range(2 * FEW)]
    assert len(asking.questions) == 2
    asking.questions[1].set_result(0)
    await asyncio.gather(*second)
    assert not any(read.done() for read in first + third)
    await asking.asked(3)
    asking.questions[2].set_result(0)
    await asyncio.gather(*third)
    assert not any(read.done() for read in first)
    asking.questions[0].set_result(0)
    await asyncio.gather(*first)


async def test_a_read_waits_until_its_index_is_applied(asking: ReadHarness) -> None:
    read = asking.barriers.wait(60)
    await asking.asked(1)
    asking.questions[0].set_result(5)
    for asking.applied in (4, 5):
        await asyncio.sleep(0)
        assert not read.done()
        asking.barriers.on_applied()
    await read


async def test_each_read_fails_when_its_own_time_is_up(asking: ReadHarness) -> None:
    patient, hasty = asking.barriers.wait(60), asking.barriers.wait(0.01)
    await asking.asked(1)
    behind = asking.barriers.wait(0.01)  # still queued
    for read in (hasty, behind):
        with pytest.raises(NoLeader):
            await read
    with pytest.raises(NoLeader):
        await asking.barriers.reach(7, 0.01)
    assert not patient.done()
    asking.applied = 7
    asking.questions[0].set_result(7)
    await patient


async def test_close_fails_pending_and_later_reads(asking: ReadHarness) -> None:
    waiting = [asking.barriers.wait(60), asking.barriers.reach(9, 60)]
    await asking.asked(1)
    waiting.append(asking.barriers.wait(60))
    await asking.barriers.close()
    for read in (*waiting, asking.barriers.wait(60), asking.barriers.reach(9, 60)):
        with pytest.raises(Closed):
            await read


class Peer:
    """A fake peer that records request numbers."""

    def __init__(self) -> None:
        self.asked: list[int] = []
        self.questions = ReadIndexRequests(self._tell)

    def _tell(self, peer: str, command: str, raw: bytes) -> bool:
        request = msgspec.msgpack.decode(raw, type=Submit)
        assert (peer, command, request.entries) == ("leader", SUBMIT, [])
        self.asked.append(request.number)
        return True

    def answer(self, number: int, index: int, source: str = "leader") -> None:
        self.questions.on_response(source, Submitted(number, [], "leader", index))


async def test_response_must_match_the_request_and_peer() -> None:
    peer = Peer()
    first, second = peer.questions.request("leader"), peer.questions.request("leader")
    assert first is not None
    assert second is not None
    assert len(set(peer.asked)) == 2
    assert max(peer.asked) < 0, "writes have the numbers above"
    peer.answer(peer.asked[0], 3, source="another")
    peer.answer(peer.asked[1], 8)
    peer.answer(peer.asked[0], 7)
    assert await first == 7
    assert await second == 8
    peer.answer(peer.asked[0], 9)  # a duplicate is ignored


@pytest.mark.parametrize("how", ["answers 0", "lost", "silent"])
async def test_peer_without_an_index_gets_a_cooldown(how: str) -> None:
    peer = Peer()
    request = peer.questions.request("leader")
    assert request is not None
    if how == "lost":
        peer.questions.lost("another")
        assert not request.done()
        peer.questions.lost("leader")
    elif how == "silent":
        request.cancel()
    else:
        peer.answer(peer.asked[0], 0)
    await asyncio.wait([request])
    assert request.cancelled() or request.result() == 0
    assert peer.questions.request("leader") is None
    assert len(peer.asked) == 1


async def test_reads_of_a_failed_round_are_retried(asking: ReadHarness) -> None:
    read = asking.barriers.wait(60)
    await asking.asked(1)
    asking.questions[0].cancel()
    await asking.asked(2)
    asking.questions[1].set_result(0)
    await read
