"""Linearizable reads that wait for one question: answered together, each with its own time."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import msgspec
import pytest

from meshnode.errors import Closed, NoLeader
from meshnode.state.replication.linearizable_reads import FEW, Barriers, Questions
from meshnode.state.replication.messages import SUBMIT, Submit, Submitted


class Asking:
    """Barriers whose questions this test answers."""

    def __init__(self) -> None:
        self.questions: list[asyncio.Future[int | None]] = []
        self.applied = 0
        self.barriers = Barriers(ask=self.ask, applied=lambda: self.applied)

    def ask(self) -> asyncio.Future[int | None]:
        self.questions.append(asyncio.get_running_loop().create_future())
        return self.questions[-1]

    async def asked(self, count: int) -> None:
        while len(self.questions) < count:  # noqa: ASYNC110 - the round is begun within a few turns of the loop
            await asyncio.sleep(0)


@pytest.fixture
async def asking() -> AsyncIterator[Asking]:
    asking = Asking()
    yield asking
    await asking.barriers.close()


async def test_reads_that_come_during_a_round_wait_for_the_next(asking: Asking) -> None:
    early = [asking.barriers.wait(60), asking.barriers.wait(60)]
    await asking.asked(1)
    late = asking.barriers.wait(60)
    asking.questions[0].set_result(0)
    await asyncio.gather(*early)
    await asking.asked(2)
    assert not late.done()
    asking.questions[1].set_result(0)
    await late


async def test_where_many_read_the_next_question_leaves_while_the_first_is_on_its_way(asking: Asking) -> None:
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


async def test_a_read_waits_until_its_index_is_applied(asking: Asking) -> None:
    read = asking.barriers.wait(60)
    await asking.asked(1)
    asking.questions[0].set_result(5)
    for asking.applied in (4, 5):
        await asyncio.sleep(0)
        assert not read.done()
        asking.barriers.moved()
    await read


async def test_each_read_fails_when_its_own_time_is_up(asking: Asking) -> None:
    patient, hasty = asking.barriers.wait(60), asking.barriers.wait(0.01)
    await asking.asked(1)
    behind = asking.barriers.wait(0.01)  # not even asked for
    for read in (hasty, behind):
        with pytest.raises(NoLeader):
            await read
    with pytest.raises(NoLeader):
        await asking.barriers.reach(7, 0.01)
    assert not patient.done()
    asking.applied = 7
    asking.questions[0].set_result(7)
    await patient


async def test_closing_fails_what_waits_and_what_comes(asking: Asking) -> None:
    waiting = [asking.barriers.wait(60), asking.barriers.reach(9, 60)]
    await asking.asked(1)
    waiting.append(asking.barriers.wait(60))
    await asking.barriers.close()
    for read in (*waiting, asking.barriers.wait(60), asking.barriers.reach(9, 60)):
        with pytest.raises(Closed):
            await read


class Peer:
    """Whom questions go to. `asked`: their numbers."""

    def __init__(self) -> None:
        self.asked: list[int] = []
        self.questions = Questions(self._tell)

    def _tell(self, peer: str, command: str, raw: bytes) -> bool:
        question = msgspec.msgpack.decode(raw, type=Submit)
        assert (peer, command, question.entries) == ("leader", SUBMIT, [])
        self.asked.append(question.number)
        return True

    def answer(self, number: int, index: int, source: str = "leader") -> None:
        self.questions.answered(source, Submitted(number, [], "leader", index))


async def test_a_question_gets_its_own_answer_from_whom_it_was_asked() -> None:
    peer = Peer()
    first, second = peer.questions.ask("leader"), peer.questions.ask("leader")
    assert first is not None
    assert second is not None
    assert len(set(peer.asked)) == 2
    assert max(peer.asked) < 0, "writes have the numbers above"
    peer.answer(peer.asked[0], 3, source="another")
    peer.answer(peer.asked[1], 8)
    peer.answer(peer.asked[0], 7)
    assert await first == 7
    assert await second == 8
    peer.answer(peer.asked[0], 9)  # once more: nobody waits


@pytest.mark.parametrize("how", ["an earlier release", "lost", "silent"])
async def test_who_can_not_tell_is_not_asked_again_at_once(how: str) -> None:
    peer = Peer()
    asked = peer.questions.ask("leader")
    assert asked is not None
    if how == "lost":
        peer.questions.lost("another")
        assert not asked.done()
        peer.questions.lost("leader")
    elif how == "silent":
        asked.cancel()
    else:
        peer.answer(peer.asked[0], 0)
    await asyncio.wait([asked])
    assert asked.cancelled() or asked.result() == 0
    assert peer.questions.ask("leader") is None
    assert len(peer.asked) == 1


async def test_reads_whose_round_broke_off_are_asked_for_again(asking: Asking) -> None:
    read = asking.barriers.wait(60)
    await asking.asked(1)
    asking.questions[0].cancel()
    await asking.asked(2)
    asking.questions[1].set_result(0)
    await read
