"""Proposal outcomes: applied, lost to a later term, or skipped by a snapshot."""

from __future__ import annotations

import asyncio

from consensus.raft.effects import Accepted, Apply
from consensus.raft.messages import Entry, Snapshot
from meshnode.state.replication.messages import LOST, UNKNOWN, Outcome
from meshnode.state.replication.proposal_batches import PendingProposals, ProposalBatch


def accepted(batches: PendingProposals, first: int, count: int, term: int) -> asyncio.Future[list[Outcome]]:
    future: asyncio.Future[list[Outcome]] = asyncio.get_running_loop().create_future()
    batches.accepted(Accepted(first, first + count - 1, term), [ProposalBatch([b"x"] * count, future)])
    return future


def apply(batches: PendingProposals, first: int, *terms: int) -> None:
    batches.applied(
        Apply(first, [Entry(term, b"x") for term in terms]), [b"%d" % (first + at) for at in range(len(terms))]
    )


async def test_a_batch_is_answered_once_all_of_it_is_applied() -> None:
    batches = PendingProposals()
    future = accepted(batches, 5, 3, 2)
    apply(batches, 4, 2, 2, 2)
    assert not future.done()
    assert len(batches) == 1
    apply(batches, 7, 2, 2)
    assert future.result() == [b"5", b"6", b"7"]
    assert len(batches) == 0


async def test_entries_overwritten_by_a_later_term_are_lost() -> None:
    batches = PendingProposals()
    future = accepted(batches, 5, 3, 2)
    apply(batches, 5, 2, 3, 3)
    assert future.result() == [b"5", LOST, LOST]


async def test_entries_not_reached_are_lost_once_a_later_term_is_applied_before_them() -> None:
    batches = PendingProposals()
    future = accepted(batches, 9, 1, 2)
    apply(batches, 5, 2, 3)
    assert future.result() == [LOST]


async def test_entries_skipped_by_a_snapshot_are_unknown() -> None:
    batches = PendingProposals()
    future = accepted(batches, 5, 3, 2)
    batches.restored(Snapshot(6, 2))
    assert not future.done()
    apply(batches, 7, 2)
    assert future.result() == [UNKNOWN, UNKNOWN, b"7"]


async def test_entries_replaced_by_a_snapshot_of_an_earlier_term_are_lost() -> None:
    """Found by seed 1242 of the rollback simulation. A later leader may commit entries of an earlier term."""
    batches = PendingProposals()
    future = accepted(batches, 168, 1, 5)
    batches.restored(Snapshot(171, 4))
    apply(batches, 172, 4, 4, 4)
    assert future.result() == [LOST]


async def test_closing_answers_all_as_unknown() -> None:
    batches = PendingProposals()
    first, second = accepted(batches, 1, 1, 1), accepted(batches, 2, 2, 1)
    apply(batches, 1, 1, 1)
    batches.close()
    assert first.result() == [b"1"]
    assert second.result() == [b"2", UNKNOWN]


async def test_later_term_loses_only_batches_of_earlier_terms() -> None:
    batches = PendingProposals()
    first, second, third = accepted(batches, 3, 3, 2), accepted(batches, 6, 1, 2), accepted(batches, 5, 1, 4)
    apply(batches, 3, 2, 3)
    assert (first.result(), second.result()) == ([b"3", LOST, LOST], [LOST])
    assert not third.done()
    apply(batches, 5, 4)
    assert third.result() == [b"5"]


async def test_beyond_a_snapshot_an_older_term_is_lost() -> None:
    batches = PendingProposals()
    future = accepted(batches, 3, 3, 2)
    batches.restored(Snapshot(4, 3))
    assert future.result() == [UNKNOWN, UNKNOWN, LOST]
