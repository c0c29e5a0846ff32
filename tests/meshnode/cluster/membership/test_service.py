"""Membership over real UDP sockets on loopback; how long things take is asserted under the virtual clock."""

from __future__ import annotations

import asyncio
import socket
import time
from typing import Any

import msgspec
import pytest

from channels.errors import AddressInUse
from meshnode.cluster.membership.messages import (
    Alive,
    ChannelPing,
    Gossip,
    JoinRejection,
    JoinRequest,
    JoinResponse,
    PushPull,
    Record,
    decode_datagram,
    encode,
)
from meshnode.cluster.membership.release_info import TAG, parse_release_info
from meshnode.cluster.membership.settings import LAN, LOCAL
from meshnode.cluster.membership.tcp_transport import TcpTransport
from meshnode.cluster.membership.udp_transport import PlainEnvelope, UdpTransport, open_socket
from meshnode.cluster.security.datagram_encryption import SealedEnvelope, now_ms
from meshnode.cluster.security.keyfile import KeyFile, make_key
from meshnode.cluster.security.keyring import KeyRing
from meshnode.errors import ConfigError, InvalidInput, JoinError, TooLarge
from meshnode.mesh import Caller
from tests.meshnode.cluster.membership.mesh import Mesh
from tests.support.ports import free_base, silent_seed
from tests.support.waiting import until

ONE_EXCHANGE_S = 6.0  # a join that must fail still needs the time to hear from its seed, even on a busy machine


async def test_five_nodes_that_know_one_seed_converge() -> None:
    async with Mesh(LAN) as mesh:
        seed = await mesh.start("n0")
        await asyncio.gather(*(mesh.start(f"n{i}", seed) for i in range(1, 5)))
        await until(mesh.converged)
        for peer in mesh.peers:
            assert set(peer.introduced) == {other.node_id for other in mesh.peers if other is not peer}
            assert peer.membership.mesh_id == seed.membership.mesh_id


@pytest.mark.slow
async def test_fifty_nodes_that_join_one_seed_at_once_converge() -> None:
    async with Mesh(LAN) as mesh:
        seed = await mesh.start("n0")
        await asyncio.gather(*(mesh.start(f"n{i}", seed, timeout_s=60) for i in range(1, 50)))
        await until(mesh.converged)
        assert all(len(peer.introduced) == 49 for peer in mesh.peers)


async def test_exchange_survives_a_concurrent_failed_join() -> None:
    async with Mesh() as mesh:
        seed = await mesh.start("a")
        service = (await mesh.start("b", seed)).membership
        before = set(service._in_flight)
        service._start_request(seed.node_id, service._swim.offer())
        (request,) = service._in_flight - before
        mesh_id, service.mesh_id = service.mesh_id, None  # the state after a failed join
        await request
        service.mesh_id = mesh_id


async def test_a_killed_node_is_seen_dead_by_all() -> None:
    async with Mesh() as mesh:
        seed = await mesh.start("n0")
        victim, *_ = await asyncio.gather(*(mesh.start(f"n{i}", seed) for i in range(1, 5)))
        await until(mesh.converged)
        await mesh.kill(victim)
        survivors = [peer for peer in mesh.peers if peer.running]
        await until(lambda: all(peer.state_of("n1") == "dead" for peer in survivors))
        assert all("n1" in peer.forgotten for peer in survivors)


async def test_a_node_that_leaves_is_left_not_dead() -> None:
    async with Mesh() as mesh:
        seed = await mesh.start("a")
        other = await mesh.start("b", seed)
        third = await mesh.start("c", other)
        await until(mesh.converged)
        await third.membership.leave()
        await mesh.kill(third)
        await until(lambda: seed.state_of("c") == other.state_of("c") == "left")
        assert "dead" not in {change.member.state for change in seed.changes if change.member.name == "c"}


async def test_a_node_may_return_at_the_same_address_with_a_new_identity() -> None:
    async with Mesh() as mesh:
        seed = await mesh.start("a")
        port = free_base()
        before = await mesh.start("b", seed, port=port)
        await until(mesh.converged)
        await mesh.kill(before)
        after = await mesh.start("b", seed, port=port)
        await until(lambda: ("alive", after.node_id) in {(m.state, m.node_id) for m in seed.membership.members()})
        await until(lambda: before.node_id not in seed.introduced)
        assert after.membership.me.incarnation == after.membership.record(after.node_id).started  # type: ignore[union-attr]  # it knows itself


async def test_a_node_may_return_with_its_identity_at_a_new_address() -> None:
    async with Mesh() as mesh:
        seed = await mesh.start("a")
        third = await mesh.start("c", seed)
        before = await mesh.start("b", seed, node_id="b" * 32)
        await until(mesh.converged)
        await mesh.kill(before)
        after = await mesh.start("b", seed, node_id="b" * 32)
        for peer in (seed, third):
            await until(lambda peer=peer: peer.introduced.get("b" * 32) == after.membership.me)  # type: ignore[misc]
        assert after.membership.me.incarnation == after.membership.record("b" * 32).started  # type: ignore[union-attr]


async def test_duplicate_identity_error_names_the_holder() -> None:
    async with Mesh() as mesh:
        seed = await mesh.start("a")
        original = await mesh.start("original", seed, node_id="b" * 32)
        with pytest.raises(JoinError, match=f"already runs as 'original' at {original.address}.*empty data directory"):
            await mesh.start("copy", seed, node_id="b" * 32)
        await until(lambda: seed.state_of("original") == "alive")
        assert not original.failures


async def test_a_copied_identity_is_refused_by_its_own_holder_even_if_the_copys_clock_is_behind() -> None:
    async with Mesh() as mesh:
        original = await mesh.start("original", node_id="b" * 32)
        with pytest.raises(JoinError, match="already runs as 'original'"):
            await mesh.start("copy", original, node_id="b" * 32, started=17)
        assert not original.failures


async def test_two_meshes_never_merge_by_a_wrong_seed() -> None:
    async with Mesh() as mesh:
        ours = await mesh.start("a", mesh_id="1" * 32)
        with pytest.raises(JoinError, match=f"it belongs to mesh {'1' * 32}, this node to mesh {'2' * 32}"):
            await mesh.start("b", ours, mesh_id="2" * 32, timeout_s=30)
        assert ours.states() == {"a": "alive"}


async def test_seed_rejects_a_node_from_another_mesh() -> None:
    async with Mesh() as mesh:
        seed = await mesh.start("a", mesh_id="1" * 32)
        request = PlainEnvelope().seal(encode(JoinRequest(b"n" * 16, "x" * 32, "x", "2" * 32, bytes(1000))), None)
        with open_socket("127.0.0.1", 0) as stranger:
            host, _, port = seed.address.rpartition(":")
            stranger.sendto(request, (host, int(port)))
            response = await asyncio.get_running_loop().sock_recv(stranger, 2000)
        rejection = decode_datagram(PlainEnvelope().open(response, None)[0])
        assert isinstance(rejection, JoinRejection)
        assert not rejection.retry
        assert "1" * 32 in rejection.reason


async def test_state_exchange_rejects_other_meshes_and_impersonation() -> None:
    async with Mesh() as mesh:
        seed = await mesh.start("a", mesh_id="1" * 32)
        other = await mesh.start("b", mesh_id="2" * 32)
        offer = other.membership._swim.offer()
        with pytest.raises(JoinError, match="mesh"):
            seed.membership.answer_push_pull(PushPull("2" * 32, offer), Caller(other.node_id, 0))
        with pytest.raises(InvalidInput, match="its own record"):
            seed.membership.answer_push_pull(PushPull("1" * 32, offer), Caller("somebody else", 0))
        bad = msgspec.structs.replace(offer, digests=b"short")
        with pytest.raises(InvalidInput, match="digests"):
            seed.membership.answer_push_pull(PushPull("1" * 32, bad), Caller(other.node_id, 0))


async def test_datagrams_of_another_mesh_are_ignored_and_counted() -> None:
    async with Mesh() as mesh:
        ours = await mesh.start("a", mesh_id="1" * 32)
        theirs = await mesh.start("b", mesh_id="2" * 32)
        stray = PlainEnvelope().seal(
            encode(Gossip("b", [encode(Alive(theirs.membership._swim.me))])), theirs.membership.mesh_id
        )
        theirs.membership._transport.send(ours.address, stray)
        await until(lambda: ours.membership.statistics().get("dropped_other_mesh") == 1)
        assert ours.states() == {"a": "alive"}


@pytest.mark.parametrize("ahead_s", [30, -30])
async def test_node_with_clock_skew_joins_and_gossips_immediately(ahead_s: int) -> None:
    ring = KeyRing(KeyFile((make_key(),)))
    started = now_ms()

    def sealed(node_id: str, offset_s: int, older_s: int = 0) -> SealedEnvelope:
        starts = iter([started - older_s * 1000])
        return SealedEnvelope(ring, node_id, clock=lambda: next(starts, now_ms()) + offset_s * 1000)

    async with Mesh() as mesh:
        names = {"a": "a" * 32, "b": "b" * 32, "c": "c" * 32}
        # The two have run for a minute; the third starts now.
        a = await mesh.start("a", node_id=names["a"], envelope=sealed(names["a"], 0, 60))
        b = await mesh.start("b", a, node_id=names["b"], envelope=sealed(names["b"], 0, 60))
        c = await mesh.start("c", b, node_id=names["c"], envelope=sealed(names["c"], ahead_s))
        await until(mesh.converged)
        mesh.tcp_blocked = True
        # Only answered datagrams measure a round trip.
        pairs = [(one, other) for one in (a, b, c) for other in (a, b, c) if one is not other]
        await until(lambda: all(other.node_id in one.membership.round_trips() for one, other in pairs))


async def test_a_slow_member_answers_pings_on_the_coordination_channel(monkeypatch: pytest.MonkeyPatch) -> None:
    """The failure detector allows a slow member more time, but only once it has seen a late ack."""
    async with Mesh() as mesh:
        await mesh.start("b", await mesh.start("a"))
        await until(mesh.converged)
        monkeypatch.setattr(UdpTransport, "send_to", lambda *_: None)
        monkeypatch.setattr(UdpTransport, "send", lambda *_: None)
        mesh.tcp_delay_s = 1.5 * LOCAL.probe_interval_ticks * LOCAL.tick_s
        mesh.answered.clear()
        await until(lambda: mesh.answered.count(ChannelPing) >= 4, "answers to pings")


async def test_silent_seeds_share_their_advice() -> None:
    async with Mesh() as mesh:
        with silent_seed() as (_, first), silent_seed() as (_, second), pytest.raises(JoinError) as caught:
            await mesh.start("a", first, second, timeout_s=0.5)
    assert str(caught.value).count("is a node running there?") == 1
    assert f"{second}: no answer" in str(caught.value)


async def test_an_unreachable_seed_is_named_with_the_reason() -> None:
    async with Mesh() as mesh:
        with silent_seed() as (_, nobody):
            reasons = rf"{nobody}: no answer.*no-such-host.invalid:7700: .*the name"
            with pytest.raises(JoinError, match=reasons):
                await mesh.start("a", nobody, "no-such-host.invalid:7700", timeout_s=0.5)


async def test_a_seed_that_comes_up_later_is_found() -> None:
    async with Mesh() as mesh:
        port = free_base()
        joining = asyncio.create_task(mesh.start("b", f"localhost:{port}", timeout_s=60))
        await until(lambda: bool(mesh.peers) and mesh.peers[0].membership.statistics().get("sent", 0) > 0)
        await mesh.start("a", port=port)
        await joining
        await until(mesh.converged)


async def test_one_list_of_seeds_serves_all_nodes_and_founds_one_mesh() -> None:
    async with Mesh() as mesh:
        ports = [free_base() for _ in range(3)]
        seeds = [f"127.0.0.1:{port}" for port in ports]
        await asyncio.gather(*(mesh.start(f"n{i}", *seeds, port=port) for i, port in enumerate(ports)))
        await until(mesh.converged)
        assert len({peer.membership.mesh_id for peer in mesh.peers}) == 1


async def test_a_whole_mesh_that_restarts_at_once_finds_itself_again() -> None:
    async with Mesh() as mesh:
        first = await mesh.start("a", mesh_id="1" * 32, join=False)
        second = await mesh.start("b", mesh_id="1" * 32, join=False)
        await asyncio.gather(first.membership.join([second.address]), second.membership.join([first.address]))
        await until(mesh.converged)


async def test_join_reports_a_blocked_coordination_channel() -> None:
    async with Mesh() as mesh:
        seed = await mesh.start("a")
        mesh.tcp_blocked = True
        with pytest.raises(JoinError, match=r"does not answer|not on its coordination channel"):  # by which timer fires
            await mesh.start("b", seed, timeout_s=ONE_EXCHANGE_S)


async def test_join_reports_an_unreachable_advertised_address() -> None:
    async with Mesh() as mesh:
        seed = await mesh.start("a", advertise="127.0.0.9")
        port = seed.address.rpartition(":")[2]
        mesh.tcp_blocked = True
        with pytest.raises(JoinError, match=rf"not at its advertised address 127\.0\.0\.9:{port}; .* --advertise HOST"):
            await mesh.start("b", f"127.0.0.1:{port}", timeout_s=ONE_EXCHANGE_S)


@pytest.mark.parametrize("transport", ["udp", "tcp"])
async def test_seed_unreachable_from_the_bind_address_is_rejected(transport: Any) -> None:
    with open_socket("127.0.0.1", 0, transport=transport) as bound:
        carrier = (UdpTransport if transport == "udp" else TcpTransport)(bound, lambda *_: None)
        assert await carrier.resolve("127.0.0.1:7700") == [("127.0.0.1", 7700)]
        with pytest.raises(ConfigError, match=r"listens on 127\.0\.0\.1 only; start it with --bind 0\.0\.0\.0"):
            await carrier.resolve("192.0.2.7:7700")
        with pytest.raises(ConfigError, match="--bind"):
            await carrier.resolve("[2001:db8::7]:7700")


async def test_ipv6_nodes_find_each_other() -> None:
    if not socket.has_ipv6:
        pytest.skip("this machine has no IPv6")
    async with Mesh() as mesh:
        seed = await mesh.start("a", host="::1")
        await mesh.start("b", seed, host="::1")
        await until(mesh.converged)


async def test_a_node_bound_to_all_addresses_meets_ipv4_nodes() -> None:
    async with Mesh() as mesh:
        seed = await mesh.start("a", host="::", advertise="127.0.0.1")
        await mesh.start("b", seed)
        await until(mesh.converged)


async def test_tags_programs_and_load_reach_the_others() -> None:
    async with Mesh() as mesh:
        seed = await mesh.start("a")
        await mesh.start("b", seed)
        third = await mesh.start("c", seed)
        third.membership.set_tags({"gpu": "yes"})
        third.membership.set_programs({"qa"})
        third.membership.set_load(8, 3)
        for peer in mesh.peers:
            await until(
                lambda peer=peer: any(  # type: ignore[misc]
                    (m.tags, m.programs, m.slots, m.busy) == ({"gpu": "yes"}, frozenset({"qa"}), 8, 3)
                    for m in peer.membership.members()
                )
            )
        assert third.changes[-1].member == third.membership.me


async def test_joiner_advertises_its_slots_in_its_record() -> None:
    async with Mesh() as mesh:
        seed = await mesh.start("a")
        joiner = await mesh.start("b", join=False)
        joiner.membership.set_load(8, 0)
        await joiner.membership.join([seed.address])
        record = seed.membership.record(joiner.membership.me.node_id)
        assert record is not None
        assert parse_release_info(record.tags[TAG]).slots == 8


async def test_metadata_above_the_cap_is_refused_and_the_cap_named() -> None:
    async with Mesh() as mesh:
        peer = await mesh.start("a")
        with pytest.raises(TooLarge, match="the cap is 512"):
            peer.membership.set_tags({"story": "x" * 600})
        assert peer.membership.me.tags == {}


async def test_garbage_and_unpadded_joins_get_no_answer_and_leave_the_node_alive() -> None:
    async with Mesh() as mesh:
        seed = await mesh.start("a")
        small = PlainEnvelope().seal(encode(JoinRequest(b"n" * 16, "x" * 32, "x", "")), None)
        with open_socket("127.0.0.1", 0) as stranger:
            host, _, port = seed.address.rpartition(":")
            mesh_id = seed.membership.mesh_id
            junk = [b"", b"mn\x01", b"\xff" * 1400, small, PlainEnvelope().seal(b"\x91" * 900, mesh_id)]
            for datagram in junk:
                stranger.sendto(datagram, (host, int(port)))
            await until(lambda: seed.membership.statistics().get("received") == len(junk))
            with pytest.raises(BlockingIOError):
                stranger.recv(2000)
        statistics = seed.membership.statistics()
        assert statistics["dropped_malformed"] == 4
        assert statistics["dropped_unpadded_join"] == 1
        await mesh.start("b", seed)
        await until(mesh.converged)


async def test_the_answer_to_a_join_is_not_longer_than_the_request() -> None:
    async with Mesh() as mesh:
        seed = await mesh.start("a")
        request = PlainEnvelope().seal(encode(JoinRequest(b"n" * 16, "x" * 32, "x", "", bytes(1000))), None)
        with open_socket("127.0.0.1", 0) as stranger:
            host, _, port = seed.address.rpartition(":")
            stranger.sendto(request, (host, int(port)))
            response = await asyncio.get_running_loop().sock_recv(stranger, 2000)
        assert isinstance(decode_datagram(PlainEnvelope().open(response, None)[0]), JoinResponse)
        assert len(response) <= len(request)


def test_bind_errors_are_reported() -> None:
    with open_socket("127.0.0.1", 0) as taken, pytest.raises(AddressInUse, match="in use by another process"):
        open_socket("127.0.0.1", taken.getsockname()[1])
    with pytest.raises(ConfigError, match="use an address of this machine"):
        open_socket("no-such-host.invalid", 0)


async def test_changes_are_published_in_order() -> None:
    async with Mesh() as mesh:
        seed = await mesh.start("a")
        other = await mesh.start("b", seed)
        await until(mesh.converged)
        await other.membership.leave()
        await until(lambda: seed.state_of("b") == "left")
        # Not just two: on a busy machine it may be suspected in between.
        seen = [change for change in seed.changes if change.member.name == "b"]
        assert seen[-1].member.state == "left"
        assert [change.before for change in seen] == [None, *(change.member.state for change in seen[:-1])]
        assert seen[0].member.state == "alive"


async def test_round_trips_of_probes_are_measured() -> None:
    started = time.monotonic()
    async with Mesh() as mesh:
        seed = await mesh.start("a")
        other = await mesh.start("b", seed)
        await until(lambda: other.node_id in seed.membership.round_trips())
        assert 0 < seed.membership.round_trips()[other.node_id] < time.monotonic() - started + 0.001


def test_a_record_is_refused_above_its_cap() -> None:
    with open_socket("127.0.0.1", 0) as bound:
        from meshnode.cluster.membership.service import Membership

        record = Record("a" * 32, "a", 1, "127.0.0.1:1", 1, http="h" * 1200)
        with pytest.raises(TooLarge, match="the cap is 1100"):
            Membership(record, bound, request=None, introduce=print, forget=print)  # type: ignore[arg-type]  # unused
