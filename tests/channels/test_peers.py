"""Peer and path management: eviction, idle timeouts and connect timeouts."""

from __future__ import annotations

from typing import Any

import pytest

from channels.peers import MAX_SWEEP_GAP_S, UNREGISTERED_TTL_S, Peer, Peers
from channels.spec import Timing
from channels.wire import Path


class NoWire:
    """A fake wire that records calls."""

    address = ""

    def __init__(self) -> None:
        self.disconnected: list[Path] = []
        self.now = 0.0

    def connect(self, peer: str, address: str, key: bytes | None) -> Path:
        return Path(peer, object(), outbound=True, address=address, opened_at=self.now)

    def disconnect(self, path: Path) -> None:
        self.disconnected.append(path)


def make(most: int = 10) -> tuple[Peers, list[Peer], NoWire]:
    lost: list[Peer] = []
    wire: Any = NoWire()
    peers = Peers(
        wire, Timing(idle_s=60.0), 16, most, ready=lambda peer: None, lost=lambda peer, reason: lost.append(peer)
    )
    return peers, lost, wire


def connected(peers: Peers, name: str, now: float) -> Path:
    path = Path(name, object(), outbound=False, address="", opened_at=now)
    peers.on_up(path, now)
    return path


def test_unregistered_peer_is_remembered_after_disconnecting() -> None:
    peers, _, _ = make()
    path = connected(peers, "x", 0.0)
    peers.on_down(path, 1.0, "lost")
    peers.close_idle(UNREGISTERED_TTL_S - 1)
    assert peers.get("x") is not None  # needed to detect its retransmissions
    peers.close_idle(UNREGISTERED_TTL_S + 1)
    assert peers.get("x") is None


def test_oldest_disconnected_unregistered_peer_is_evicted() -> None:
    peers, _, _ = make(most=3)
    for n in range(3):
        peers.on_down(connected(peers, f"x{n}", float(n)), float(n), "lost")
    connected(peers, "new", 5.0)
    assert sorted(peer.id for peer in peers) == ["new", "x1", "x2"]


def test_moving_a_peer_closes_only_outbound_paths() -> None:
    peers, lost, wire = make()
    peer = peers.introduce("b", "tcp://old", None, 0.0)
    outbound = Path("b", object(), outbound=True, address="tcp://old", opened_at=0.0)
    peer.opening, outbound.owner = outbound, peer
    peers.on_up(outbound, 0.0)
    inbound = connected(peers, "b", 1.0)
    assert peer.path is outbound  # the first stays
    peers.introduce("b", "tcp://old", None, 2.0)
    assert wire.disconnected == []
    peers.introduce("b", "tcp://new", None, 3.0)
    assert wire.disconnected == [outbound]
    assert peer.path is inbound
    assert lost == [peer]


def opened(peers: Peers, name: str, now: float, *, outbound: bool) -> Path:
    """A path to or from a peer that can be connected to."""
    peers.introduce(name, "tcp://x:1", None, now)
    path = Path(name, object(), outbound=outbound, address="tcp://x:1" if outbound else "", opened_at=now)
    peers.on_up(path, now)
    return path


@pytest.mark.parametrize(("used_s", "kept_s"), [(90.0, 60.0), (40.0, 40.0), (0.1, 15.0)])
def test_idle_inbound_path_is_retired_before_the_peer_closes_it(used_s: float, kept_s: float) -> None:
    here, lost, wire = make()
    path = opened(here, "x", 0.0, outbound=False)
    peer = here.get_or_create("x")
    peer.used_at = used_s
    here.close_idle(used_s + 0.88 * kept_s)
    assert peer.path is path
    here.close_idle(used_s + 0.92 * kept_s)
    assert peer.path is None
    assert peer.paths == [path]
    assert wire.disconnected == []
    here.on_down(path, used_s + kept_s, "closed")
    assert (peer.paths, lost) == ([], [])  # nothing was lost with it


def test_a_path_that_holds_work_is_never_closed() -> None:
    here, _, wire = make()
    path = opened(here, "x", 0.0, outbound=True)
    peer = here.get_or_create("x")
    for field, held in (("in_flight", 1), ("serving", 1), ("outbox", [object()])):
        before = getattr(peer, field)
        setattr(peer, field, held)
        here.close_idle(1000.0)
        assert peer.path is path
        setattr(peer, field, before)
    here.close_idle(1000.0)
    assert (peer.path, wire.disconnected) == (None, [path])


def test_new_inbound_path_replaces_the_one_the_peer_retired() -> None:
    here, _, wire = make()
    old = opened(here, "x", 0.0, outbound=True)
    new = opened(here, "x", 57.0, outbound=False)
    assert here.get_or_create("x").path is new
    assert here.get_or_create("x").paths == [new]
    assert wire.disconnected == [old]


def test_housekeeping_skips_dormant_peers() -> None:
    here, _, _ = make()
    for n in range(100):
        here.introduce(f"x{n}", "tcp://x:1", None, 0.0)
    peer = here.get_or_create("x7")
    path = connected(here, "x7", 1.0)
    peer.lag = 5.0
    here.housekeep(10.0)
    assert here.awake() == [peer]
    here.on_down(path, 20.0, "closed")
    here.housekeep(20.0)
    assert here.awake() == []
    connected(here, "x7", 10_020.0)
    assert here.awake() == [peer]
    assert peer.lag == pytest.approx(5.0 + 1e-4 * 10_000, rel=0.01)  # its clock may have run ahead meanwhile


@pytest.mark.parametrize(("sweeps_s", "lasts_s"), [(0.025, 3.0), (MAX_SWEEP_GAP_S, 3.0), (2.0, 12.0)])
def test_connect_timeout_excludes_event_loop_stalls(sweeps_s: float, lasts_s: float) -> None:
    peers, lost, wire = make()
    peer = peers.introduce("x", "tcp://x:1", None, 0.0)
    peers.sweep(0.0)
    wire.now = now = 100.0  # no sweeps ran while idle
    peers.open(peer, now)
    while not lost:
        now += sweeps_s
        peers.sweep(now)
    assert now - 100 == pytest.approx(lasts_s, abs=2 * sweeps_s)


def test_accepted_connection_gets_the_handshake_timeout() -> None:
    peers, lost, wire = make()
    peer = peers.introduce("x", "tcp://x:1", None, 0.0)
    peers.open(peer, wire.now)
    assert peer.opening is not None
    peer.opening.source = 7  # a descriptor means that TCP has connected
    now = 0.0
    while not lost:
        now += 0.025
        peers.sweep(now)
    assert now == pytest.approx(12.0, abs=0.1)


def test_a_peer_that_dials_again_is_answered_on_its_new_path() -> None:
    peers, lost, wire = make()
    abandoned = connected(peers, "x", 0.0)
    new = connected(peers, "x", 1.0)
    assert peers.get("x").path is new
    assert wire.disconnected == [abandoned]
    assert lost == [peers.get("x")]


def test_an_expiring_path_stays_beside_its_replacement() -> None:
    peers, lost, wire = make()
    connected(peers, "x", 0.0).expiring = True
    connected(peers, "x", 1.0)
    assert wire.disconnected == lost == []
