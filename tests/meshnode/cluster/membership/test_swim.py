"""Step-by-step tests of the SWIM core's inputs and effects."""

from __future__ import annotations

import random
from collections import Counter

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnode.cluster.membership.broadcast_queue import BroadcastQueue, Broadcasts
from meshnode.cluster.membership.claim_authority import UnsignedAuthority
from meshnode.cluster.membership.effects import DuplicateIdentity, Effect, Send, SendReliable
from meshnode.cluster.membership.messages import (
    DATAGRAM_BYTES,
    NO_LOAD,
    RECORD_BYTES,
    SEAL_BYTES,
    Ack,
    Alive,
    Claim,
    Dead,
    Entry,
    Exchange,
    Gossip,
    IdentityConflict,
    IdentityHolder,
    Left,
    Message,
    Nack,
    Ping,
    PingRequest,
    Record,
    Suspect,
    UserEvent,
    WrongTarget,
    encode,
)
from meshnode.cluster.membership.settings import LAN, PROFILES
from meshnode.cluster.membership.suspicion import Suspicion, suspicion_ticks
from meshnode.cluster.membership.swim import Swim
from tests.meshnode.cluster.membership.steps import ME, A, B, C, changes, deliver, run, sent, state, swim_with
from tests.simulation.membership import make_record


def acknowledge(swim: Swim, ping: Send) -> list[Effect]:
    message = ping.message
    assert isinstance(message, Ping)
    return swim.step(Ack(message.sequence, message.target, 1000, (0, 0, 0)), ping.address)


def test_new_member_is_published_and_gossiped() -> None:
    swim = swim_with(A)
    assert changes(deliver(swim, Alive(B))) == [("b", None, "alive")]
    gossip = sent(run(swim, 4), Gossip)
    assert any(encode(Alive(B)) in send.message.updates for send in gossip)  # type: ignore[union-attr]  # all are Gossip


def test_suspicion_of_self_is_refuted_immediately() -> None:
    swim = swim_with(A)
    effects = deliver(swim, Suspect(ME.node_id, ME.incarnation, A.node_id))
    assert swim.me.incarnation == ME.incarnation + 1
    (reply,) = sent(effects, Gossip)
    assert reply.address == A.address
    assert encode(Alive(swim.me)) in reply.message.updates  # type: ignore[union-attr]  # all are Gossip


def test_stale_suspicion_does_not_raise_incarnation() -> None:
    swim = swim_with(A)
    deliver(swim, Suspect(ME.node_id, ME.incarnation + 5, A.node_id))
    before = swim.me.incarnation
    assert not changes(deliver(swim, Suspect(ME.node_id, ME.incarnation + 1, A.node_id)))
    assert swim.me.incarnation == before


def test_a_stale_suspicion_is_answered_with_the_present_incarnation() -> None:
    swim = swim_with(A)
    effects = deliver(swim, Suspect(ME.node_id, ME.incarnation - 1, A.node_id))
    assert encode(Alive(swim.me)) in sent(effects, Gossip)[0].message.updates  # type: ignore[union-attr]  # all are Gossip


def test_death_of_oneself_is_refuted_too() -> None:
    swim = swim_with(A)
    deliver(swim, Dead(ME.node_id, ME.incarnation + 7, A.node_id))
    assert swim.me.incarnation == ME.incarnation + 8
    assert state(swim, ME) == "alive"


def test_a_suspect_that_refutes_is_alive_again() -> None:
    swim = swim_with(A, B)
    deliver(swim, Suspect(B.node_id, B.incarnation, A.node_id))
    assert changes(deliver(swim, Alive(make_record("b", started=B.incarnation + 1)))) == [("b", "suspect", "alive")]


def test_claim_about_an_unknown_member_is_ignored() -> None:
    swim = swim_with(A)
    assert not changes(deliver(swim, Suspect(B.node_id, 1, A.node_id), Dead(B.node_id, 1, A.node_id)))
    assert state(swim, B) is None


def test_silent_member_is_probed_indirectly_then_suspected_then_dead() -> None:
    swim = swim_with(A, B, C)
    effects: list[Effect] = []
    while state(swim, B) != "dead":
        for effect in (tick := swim.tick()):
            if isinstance(effect, Send) and isinstance(effect.message, Ping) and effect.address != B.address:
                acknowledge(swim, effect)
            if isinstance(effect, Send) and isinstance(effect.message, PingRequest):
                swim.step(Nack(effect.message.sequence, effect.peer), effect.address)
        effects += tick
        assert len(effects) < 5000
    assert {send.message.target for send in sent(effects, PingRequest)} == {B.node_id}  # type: ignore[union-attr]  # all are
    assert [e.peer for e in effects if isinstance(e, SendReliable) and isinstance(e.message, Ping)] == [B.node_id] * (
        len(sent(effects, PingRequest)) // 2
    )
    assert changes(effects) == [("b", "alive", "suspect"), ("b", "suspect", "dead")]
    assert swim.health.score == 0, "its helpers sent nacks: the fault isn't here"


def test_missing_nacks_worsen_local_health() -> None:
    swim = swim_with(A, B, C)
    run(swim, 25)
    assert swim.health.score > 0


def test_refuting_worsens_local_health() -> None:
    swim = swim_with(A)
    deliver(swim, Suspect(ME.node_id, ME.incarnation, A.node_id))
    assert swim.health.score == 1


def test_successful_probe_improves_local_health() -> None:
    swim = swim_with(A)
    swim.health.record_failure(3)
    (ping,) = sent(swim.probe_on_hint(A.node_id), Ping)
    acknowledge(swim, ping)
    assert swim.health.score == 2


def test_misaddressed_ping_gets_a_wrong_target_response() -> None:
    swim = swim_with(A)
    (reply,) = sent(swim.step(Ping(7, "who was here before", A.node_id, (0, 0, 0)), A.address), WrongTarget)
    assert reply.message.sequence == 7  # type: ignore[union-attr]  # it is a Stranger


def test_wrong_target_response_causes_immediate_suspicion() -> None:
    swim = swim_with(A, B)
    (ping,) = sent(swim.probe_on_hint(A.node_id), Ping)
    assert isinstance(ping.message, Ping)
    assert changes(swim.step(WrongTarget(ping.message.sequence, "new"), A.address)) == [("a", "alive", "suspect")]


def test_older_duplicate_is_notified_of_the_newer_one() -> None:
    swim = swim_with(make_record("a", started=2000))
    effects = swim.step(Ping(7, ME.node_id, A.node_id, (1500, 0, 0)), "older:1")
    (reported,) = sent(effects, IdentityConflict)
    assert reported.address == "older:1"
    assert reported.message == IdentityConflict("a", A.address, 2000)
    assert not sent(swim.step(Ping(8, ME.node_id, A.node_id, (2000, 0, 0)), "nat:1"), IdentityConflict)


def test_newer_duplicate_is_verified_and_asked_to_stop() -> None:
    older, younger = swim_with(A), Swim(make_record("me", started=5000, address="you:1"), LAN, random.Random(2))
    messages: list[tuple[str, Message]] = [("me:7700", IdentityConflict("me", "you:1", 5000))]
    stopped: list[Effect] = []
    for address, message in messages:
        target, source = (older, "you:1") if address == "me:7700" else (younger, "me:7700")
        effects = target.step(message, source)
        messages += [(effect.address, effect.message) for effect in effects if isinstance(effect, Send)]
        stopped += [effect for effect in effects if isinstance(effect, DuplicateIdentity) and target is younger]
        assert len(messages) < 20
    assert stopped == [DuplicateIdentity(IdentityHolder("me", "me:7700", ME.started))]


def test_ping_to_a_suspect_carries_the_suspicion() -> None:
    swim = swim_with(A, B)
    claim = Suspect(B.node_id, B.incarnation, A.node_id)
    (ping,) = sent(deliver(swim, claim), Ping)
    assert ping.address == B.address
    assert ping.message.updates[0] == encode(claim)  # type: ignore[union-attr]  # it is a Ping


def test_indirect_ping_and_its_ack_are_relayed() -> None:
    swim = swim_with(A, B)
    request = PingRequest(77, B.node_id, B.address, A.node_id)
    (ping,) = sent(swim.step(request, A.address), Ping)
    (back,) = sent(acknowledge(swim, ping), Ack)
    assert (back.address, back.message.sequence, back.message.source) == (A.address, 77, B.node_id)  # type: ignore[union-attr]  # it is an Ack


def test_ping_request_for_an_unknown_member_gets_only_a_nack() -> None:
    swim = swim_with(A)
    effects = swim.step(PingRequest(77, "unknown", "victim:53", A.node_id), A.address)
    assert effects == [Send(A.address, Nack(77, ME.node_id))]


def test_an_unproven_source_gets_no_large_answer() -> None:
    swim = swim_with(A)
    deliver(swim, *(Alive(make_record(f"m{at}")) for at in range(20)))
    ping = Ping(1, ME.node_id, A.node_id, (0, 0, 0))
    (proven,) = sent(swim.step(ping, A.address), Ack)
    (forged,) = sent(swim.step(ping, "victim:53"), Ack)
    assert len(encode(proven.message)) > DATAGRAM_BYTES * 2 // 3
    assert len(encode(forged.message)) <= 3 * len(encode(ping))


def test_a_relayed_ping_without_answer_is_nacked() -> None:
    swim = swim_with(A, B)
    swim.step(PingRequest(77, B.node_id, B.address, A.node_id), A.address)
    nacks = sent(run(swim, LAN.probe_timeout_ticks), Nack)
    assert [(nack.address, nack.message) for nack in nacks] == [(A.address, Nack(77, ME.node_id))]


def test_leaving_node_announces_it_and_stops_refuting() -> None:
    swim = swim_with(A, B)
    effects = swim.leave()
    goodbyes = sent(effects, Ping)
    assert {goodbye.address for goodbye in goodbyes} == {A.address, B.address}
    for goodbye in goodbyes:
        assert {encode(Alive(ME)), encode(Left(ME.node_id, ME.incarnation))} <= set(goodbye.message.updates)  # type: ignore[union-attr]  # all are pings
    deliver(swim, Dead(ME.node_id, ME.incarnation, A.node_id))
    assert state(swim, ME) == "left"


def test_leave_completes_once_all_peers_ack() -> None:
    swim = swim_with(A, B)
    first, second = sent(swim.leave(), Ping)
    acknowledge(swim, first)
    assert not swim.leave_complete
    again = sent(run(swim, LAN.probe_timeout_ticks), Ping)
    assert [ping.address for ping in again] == [second.address]
    acknowledge(swim, again[0])
    assert swim.leave_complete


def test_leave_from_a_large_mesh_completes_after_three_acks() -> None:
    swim = swim_with(*(make_record(f"m{at}") for at in range(20)))
    goodbyes = sent(swim.leave(), Ping)
    for goodbye in goodbyes[:2]:
        acknowledge(swim, goodbye)
    assert not swim.leave_complete
    acknowledge(swim, goodbyes[2])
    assert swim.leave_complete


def test_leave_waits_for_pending_user_events() -> None:
    swim = swim_with(A)
    swim.broadcast_event("news", b"")
    acknowledge(swim, *sent(swim.leave(), Ping))
    assert not swim.leave_complete
    run(swim, 100)
    assert swim.leave_complete


def test_leave_completes_without_acks() -> None:
    swim = swim_with(A, B)
    swim.leave()
    assert not swim.leave_complete
    run(swim, 100)
    assert swim.leave_complete


def test_leave_with_the_largest_record_fits_a_datagram() -> None:
    short = msgspec.structs.replace(ME, name="")
    swim = Swim(
        msgspec.structs.replace(ME, name="x" * (RECORD_BYTES - 2 - len(encode(Alive(short))))), LAN, random.Random(1)
    )
    assert len(encode(Alive(swim.me))) > RECORD_BYTES - 8
    deliver(swim, Alive(A))
    (goodbye,) = sent(swim.leave(), Ping)
    assert encode(Left(swim.me.node_id, swim.me.incarnation)) in goodbye.message.updates  # type: ignore[union-attr]  # a ping
    assert len(encode(goodbye.message)) <= DATAGRAM_BYTES - SEAL_BYTES


def test_departed_member_is_not_probed_or_declared_dead() -> None:
    swim = swim_with(A)
    deliver(swim, Left(A.node_id, A.incarnation))
    effects = run(swim, 200)
    assert not sent(effects, Ping)
    assert state(swim, A) == "left"


def test_departed_clients_are_removed_sooner_than_nodes() -> None:
    clients = [msgspec.structs.replace(make_record(f"client{number}"), role="client") for number in range(100)]
    swim = swim_with(A, B, *clients)
    deliver(swim, *(Left(one.node_id, one.incarnation) for one in (B, *clients)))
    assert {state(swim, one) for one in (B, *clients)} == {"left"}
    run(swim, 7 * 600)
    assert [state(swim, one) for one in (B, clients[0], clients[-1])] == ["left", None, None]
    assert swim.statistics()["members"] == 3


@pytest.mark.parametrize(("age_s", "believed"), [(240, "left"), (360, None)])
def test_expired_client_is_not_reintroduced_by_a_peer(age_s: int, believed: str | None) -> None:
    client = msgspec.structs.replace(B, role="client")
    entry = Entry(encode(Alive(client)), encode(Left(client.node_id, client.incarnation)), age_s, NO_LOAD)
    swim = swim_with(A)
    swim.answer_exchange(Exchange(encode(Alive(A)), NO_LOAD, entries=[entry]))
    assert state(swim, client) == believed


@pytest.mark.parametrize("way", ["gossip", "exchange"])
def test_a_report_of_a_death_is_sent_to_the_member_and_nowhere_else(way: str) -> None:
    swim, dead = swim_with(A, B), Dead(B.node_id, B.incarnation, A.node_id)
    exchange = Exchange(encode(Alive(A)), NO_LOAD, entries=[Entry(encode(Alive(B)), encode(dead), 0, NO_LOAD)])
    effects = deliver(swim, dead) if way == "gossip" else swim.answer_exchange(exchange)[1]
    sends = sent(effects + run(swim, 4), Ping | Gossip)
    assert {one.address for one in sends if encode(dead) in one.message.updates} == {B.address}
    assert state(swim, B) == "alive"


@pytest.mark.parametrize(("reporter", "is_early"), [(A, False), (C, True)])
def test_a_report_of_a_death_shortens_only_another_accusers_suspicion(reporter: Record, is_early: bool) -> None:
    swim = swim_with(A, B, C, settings=msgspec.structs.replace(LAN, probe_interval_ticks=1000, buddies=0))
    swim._prober.probe = lambda *_, **__: None  # so that it is no accuser itself
    deliver(swim, Suspect(B.node_id, B.incarnation, A.node_id), Dead(B.node_id, B.incarnation, reporter.node_id))
    swim.tick(1400)
    assert state(swim, B) == "suspect"
    swim.tick(200)
    assert state(swim, B) == ("dead" if is_early else "suspect")


def test_an_exchange_of_equal_tables_carries_no_members() -> None:
    one, other = swim_with(A, B, C), swim_with(C, B, A)
    response, _ = one.answer_exchange(other.offer())
    assert not response.entries


def test_an_exchange_makes_both_tables_equal() -> None:
    one, other = swim_with(A, B), Swim(make_record("you"), LAN, random.Random(2))
    deliver(other, Alive(C))
    response, _ = one.answer_exchange(other.offer())
    for effect in other.finish_exchange(ME.node_id, response):
        if isinstance(effect, SendReliable) and isinstance(effect.message, Exchange):
            one.answer_exchange(effect.message)
    assert [m.name for m in one.members()] == [m.name for m in other.members()] == ["a", "b", "c", "me", "you"]


def test_load_goes_out_on_probes_and_by_gossip_at_a_limited_rate() -> None:
    swim = swim_with(A, B)
    run(swim, 60)
    frames = []
    for busy in range(1, 200):
        swim.set_load(8, busy)
        frames += sent(run(swim, 1), Gossip)
    loads = {update for frame in frames for update in frame.message.updates}  # type: ignore[union-attr]  # all are Gossip
    assert 10 <= len(loads) <= 22  # one a second, for twenty seconds
    (ack,) = sent(swim.step(Ping(1, ME.node_id, A.node_id, (0, 0, 0)), A.address), Ack)
    assert ack.message.load[1:] == (8, 199)  # type: ignore[union-attr]  # it is an Ack


def test_stale_load_report_is_ignored() -> None:
    swim = swim_with(A)
    swim.step(Ping(1, ME.node_id, A.node_id, (9, 8, 2)), A.address)
    swim.step(Ping(2, ME.node_id, A.node_id, (7, 8, 5)), A.address)
    member = swim.member(A.node_id)
    assert member is not None
    assert (member.slots, member.busy) == (8, 2)


def test_malformed_updates_are_counted_and_skipped() -> None:
    swim = swim_with(A)
    swim.step(Gossip(A.node_id, [b"", b"\xff\x00", encode(Alive(B)), bytes(2000)]), A.address)
    assert state(swim, B) == "alive"
    assert swim.statistics()["claims_refused"] == 3


def test_member_table_size_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("meshnode.cluster.membership.member_view._MEMBERS_MAX", 5)
    swim = swim_with(*(make_record(f"m{at}") for at in range(20)))
    assert len(swim.members()) == 5
    assert swim.statistics()["claims_refused"] == 16


class OnlyA(UnsignedAuthority):
    """An authority that trusts only A."""

    def is_authentic(self, claim: Claim) -> bool:
        author = claim.record.node_id if isinstance(claim, Alive) else getattr(claim, "accuser", claim.node_id)
        return author == A.node_id


def test_unverified_claims_are_not_applied_or_gossiped() -> None:
    swim = Swim(ME, LAN, random.Random(1), OnlyA())
    deliver(swim, Alive(A), Alive(B), Suspect(A.node_id, A.incarnation, B.node_id), Dead(ME.node_id, 5000, B.node_id))
    assert state(swim, A) == "alive"
    assert state(swim, B) is None
    assert swim.me.incarnation == ME.incarnation
    assert swim.statistics()["claims_refused"] == 3


def test_a_lone_suspicion_waits_long_and_confirmations_shorten_it() -> None:
    shortest, longest = suspicion_ticks(LAN, 100)
    suspicion = Suspicion(LAN, members=100, incarnation=1, accuser="a", started=0)
    alone = suspicion.deadline()
    assert suspicion.confirm("b")
    two = suspicion.deadline()
    assert suspicion.confirm("c")
    assert alone == longest > two > suspicion.deadline() == shortest


def test_an_accuser_counts_once() -> None:
    suspicion = Suspicion(LAN, members=100, incarnation=1, accuser="a", started=0)
    assert not suspicion.confirm("a")


@given(st.lists(st.integers(20, 1100), max_size=60), st.integers(200, 1200))
def test_a_datagrams_updates_fit_in_the_room_there_is(sizes: list[int], room: int) -> None:
    broadcasts = Broadcasts()
    for at, size in enumerate(sizes):
        (broadcasts.membership, broadcasts.load, broadcasts.user_events)[at % 3].put(at, bytes(size))
    while len(broadcasts):
        taken = broadcasts.take(room, 4)
        assert sum(len(update) + 3 for update in taken) <= room
        if not taken:
            break


@given(st.integers(1, 8), st.integers(1, 30))
def test_each_update_is_sent_as_often_as_the_limit_says(limit: int, count: int) -> None:
    queue = BroadcastQueue()
    for at in range(count):
        queue.put(at, at.to_bytes(4, "big"))
    taken: list[bytes] = []
    while len(queue):
        before = len(taken)
        queue.take(50, limit, taken)
        assert len(set(taken[before:])) == len(taken) - before, "twice in one datagram"
    assert sorted(taken) == sorted(at.to_bytes(4, "big") for at in range(count) for _ in range(limit))


def test_received_duplicates_reduce_retransmissions() -> None:
    queue = BroadcastQueue()
    queue.put("a", b"news of a")
    queue.put("b", b"news of b")
    for _ in range(3):
        queue.count_duplicate(b"news of a", 4)
        queue.count_duplicate(b"older news", 4)
    taken: list[bytes] = []
    while len(queue):
        queue.take(50, 4, taken)
    assert Counter(taken) == {b"news of a": 1, b"news of b": 4}


@pytest.mark.parametrize("size", [200, 600])
def test_user_events_are_not_starved(size: int) -> None:
    broadcasts = Broadcasts()
    for at in range(1000):
        broadcasts.membership.put(at, bytes(200))
        broadcasts.load.put(at, bytes(50))
    broadcasts.user_events.put("event", b"e" * size)
    taken = broadcasts.take(1200, 4)
    assert b"e" * size in taken
    assert sum(len(update) + 3 for update in taken) <= 1200


@pytest.mark.parametrize("profile", sorted(PROFILES))
def test_no_datagram_is_larger_than_allowed_under_a_flood_of_long_records(profile: str) -> None:
    settings = PROFILES[profile]  # type: ignore[index]  # the names of the profiles
    swim = Swim(ME, settings, random.Random(3))
    rng = random.Random(4)
    for at in range(60):
        base = make_record(f"m{at}", address=f"{'long' * 20}{at}.example:7700")
        record = Record(
            base.node_id,
            "n" * 60 + str(at),
            1,
            base.address,
            1,
            channels=base.channels,
            tags={"t": "x" * rng.randrange(480)},
        )
        deliver(swim, Alive(record), Suspect(record.node_id, 1, A.node_id))
        swim.broadcast_event("event", bytes(512))
        swim.set_load(9, at)
    effects = run(swim, 100) + swim.step(Ping(1, ME.node_id, "x" * 64, (2**40, 99, 99)), "a:1")
    sizes = [len(encode(effect.message)) for effect in effects if isinstance(effect, Send)]
    assert max(sizes) > 1000
    assert max(sizes) <= DATAGRAM_BYTES - SEAL_BYTES


def test_duplicate_event_is_delivered_once() -> None:
    swim = swim_with(A)
    event = encode(UserEvent(A.node_id, 1, "deploy", b""))
    first = swim.step(Gossip(A.node_id, [event]), A.address)
    swim._view._seen.clear()
    assert len(first) == 1
    assert not swim.step(Gossip(A.node_id, [event]), A.address)


def test_core_is_deterministic_given_ticks_and_seed() -> None:
    def trace() -> list[Effect]:
        swim = swim_with(A, B, C, settings=msgspec.structs.replace(LAN), seed=5)
        return run(swim, 100)

    assert trace() == trace()


@pytest.mark.parametrize("answers", [True, False])
def test_skipping_idle_ticks_preserves_behavior(answers: bool) -> None:
    def simulate(*, resting: bool) -> tuple[list[tuple[int, Effect]], int]:
        swim, now, wakes = swim_with(*(make_record(f"n{i}") for i in range(20))), 0, 0
        done: list[tuple[int, Effect]] = []
        while now < 1200:
            ticks = swim.rest() if resting else 1
            now, wakes = now + ticks, wakes + 1
            for effect in swim.tick(ticks):
                done.append((now, effect))
                if answers and isinstance(effect, Send) and isinstance(effect.message, Ping):
                    assert not acknowledge(swim, effect)
        return [(at, effect) for at, effect in done if at < 1200], wakes

    steady, _ = simulate(resting=False)
    idle, wakes = simulate(resting=True)
    assert idle == steady
    if answers:
        assert wakes <= 1200 / LAN.probe_interval_ticks + 60


def test_a_peer_that_restarts_with_an_earlier_clock_reports_its_load() -> None:
    swim = swim_with(A)
    drained = (A.started + 5, 0, 0)
    swim.step(Ping(1, ME.node_id, A.node_id, drained), A.address)
    restarted = msgspec.structs.replace(A, started=A.started - 500, incarnation=A.incarnation + 1)
    swim.step(Ping(2, ME.node_id, A.node_id, (restarted.started + 1, 8, 0), [encode(Alive(restarted))]), A.address)
    swim.answer_exchange(Exchange(encode(Alive(B)), NO_LOAD, entries=[Entry(encode(Alive(A)), b"", 0, drained)]))
    assert swim.member(A.node_id).slots == 8


@pytest.mark.parametrize(("version", "is_outranked"), [(5000, True), (2**64 - 1, False)])
def test_a_node_outranks_the_load_of_its_earlier_process(version: int, is_outranked: bool) -> None:
    swim = swim_with(A)
    swim.set_load(8, 0)
    earlier = encode(Alive(msgspec.structs.replace(ME, started=4000, incarnation=4000)))
    entry = Entry(earlier, encode(Left(ME.node_id, 4000)), 0, (version, 0, 0))
    response, _ = swim.answer_exchange(Exchange(encode(Alive(A)), NO_LOAD, entries=[entry]))
    assert (response.load[0] > version, response.load[1:]) == (is_outranked, (8, 0))
