"""Responses to queries, including those from nodes that have just joined."""

from __future__ import annotations

import msgspec
import pytest

from meshnode.cluster.membership.effects import Send
from meshnode.cluster.membership.messages import (
    Alive,
    Claim,
    Gossip,
    Left,
    QueryResponse,
    UserEvent,
    decode_update,
    encode,
)
from meshnode.cluster.membership.settings import LAN
from meshnode.cluster.membership.swim import UNSENT_MAX
from tests.meshnode.cluster.membership.steps import ME, A, B, deliver, run, sent, swim_with


@pytest.mark.parametrize("before", [[], [Alive(A), Left(A.node_id, A.incarnation)]])
def test_response_is_sent_once_the_requester_is_known(before: list[Claim]) -> None:
    swim = swim_with(B)
    deliver(swim, *before)
    query = UserEvent(A.node_id, 1, "where", b"", asks=True)
    assert not sent(swim.answer(query, b"here"), QueryResponse)
    here = msgspec.structs.replace(A, address="elsewhere:7700", incarnation=A.incarnation + 1)
    responses = sent([*deliver(swim, Alive(here)), *run(swim, 10)], QueryResponse)
    assert responses == 2 * [Send(here.address, QueryResponse(1, ME.node_id, b"here"), A.node_id)]


def test_buffered_responses_are_bounded_and_expire() -> None:
    swim = swim_with(B)
    for number in range(2 * UNSENT_MAX):
        swim.answer(UserEvent(A.node_id, number, "where", b"", asks=True), b"here")
    assert len(swim._unsent) == UNSENT_MAX
    assert sent(swim.answer(UserEvent(B.node_id, 1, "where", b"", asks=True), b"here"), QueryResponse)
    run(swim, LAN.push_pull_interval_ticks)
    assert not sent(deliver(swim, Alive(A)), QueryResponse)


def test_requester_gossips_its_record_before_the_query() -> None:
    swim = swim_with(A)
    swim.broadcast_event("where", b"", asks=True)
    (send,) = sent(run(swim, 2), Gossip)
    updates = [decode_update(update) for update in send.message.updates]  # type: ignore[union-attr]  # all are Gossip
    assert updates.index(Alive(swim.me)) < next(at for at, one in enumerate(updates) if isinstance(one, UserEvent))


def test_query_during_a_leave_keeps_the_left_claim() -> None:
    swim = swim_with(A)
    swim.leave()
    swim.broadcast_event("where", b"", asks=True)
    updates = [update for send in sent(run(swim, 10), Gossip) for update in send.message.updates]  # type: ignore[union-attr]
    assert encode(Left(ME.node_id, ME.incarnation)) in updates
