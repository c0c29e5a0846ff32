"""Gossip under full, partial and one-way partitions."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.netns.conftest import ADDRESS, NAMES, PORT, Lab, open_lab
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.netns, pytest.mark.xdist_group("netns")]

HOLD_S = 3.0  # longer than failure detection on the local profile
STALL_S = 0.5  # two probe intervals: a node that is silent for so long is rightly suspected


def holds(condition: Callable[[], bool], description: str, seconds: float) -> None:
    """Fail as soon as a condition that must stay true is false."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        assert condition(), description
        time.sleep(0.05)


def nobody_dead(lab: Lab) -> bool:
    return all("dead" not in lab.states(host).values() for host in NAMES)


def assert_nobody_dies(lab: Lab, cut: Callable[[], None]) -> None:
    """Cut, then watch the hosts for HOLD_S. A death after a stall, which shows as a slow poll, restarts the watch."""
    polled = time.monotonic()
    cut()
    started = time.monotonic()
    has_stalled = False
    while polled - started < HOLD_S:
        time.sleep(0.05)
        is_intact = nobody_dead(lab)
        has_stalled |= time.monotonic() - polled > STALL_S
        if not is_intact:
            assert has_stalled, "the third host reaches both and vouches for them"
            wait_until(lab.converged, "the stalled host to be alive again")
            started, has_stalled = time.monotonic(), False
        polled = time.monotonic()


def alone(lab: Lab, host: str) -> bool:
    others = set(NAMES) - {host}
    return all(lab.states(host)[other] == "dead" and lab.states(other)[host] == "dead" for other in others)


def test_hosts_meet_at_the_addresses_they_advertise(lab: Lab) -> None:
    for host in NAMES:
        assert {name: member["address"] for name, member in lab.members(host).items()} == {
            name: f"{address}:{PORT}" for name, address in ADDRESS.items()
        }


def test_doctor_passes_a_healthy_host_and_diagnoses_a_cut_link(lab: Lab) -> None:
    wait_until(lambda: lab.doctor_passes("c", f"{ADDRESS['a']}:{PORT}"), "a host in order")
    lab.cut("a", "c")
    cut = lab.meshnode("c", "doctor", f"{ADDRESS['a']}:{PORT}")
    assert cut.returncode == 1
    assert f"allow UDP {PORT} through the firewalls" in cut.stdout


def test_partitioned_sides_declare_each_other_dead_until_healed(lab: Lab) -> None:
    lab.cut_both_ways("a", "b", "c")
    wait_until(lambda: alone(lab, "a"), "both sides to give each other up")
    wait_until(lambda: lab.states("b")["c"] == lab.states("c")["b"] == "alive", "the others to keep each other")
    lab.heal()
    wait_until(lab.converged, "both sides to find each other, without a seed or a restart")


def test_a_link_cut_between_two_hosts_kills_nobody(lab: Lab) -> None:
    assert_nobody_dies(lab, lambda: lab.cut_both_ways("a", "b"))
    lab.heal()
    wait_until(lab.converged, "all to be alive")


def test_a_link_cut_in_one_direction_kills_nobody(lab: Lab) -> None:
    assert_nobody_dies(lab, lambda: lab.cut("a", "b"))
    lab.heal()
    wait_until(lab.converged, "all to be alive")


def test_host_without_inbound_traffic_is_dead_until_healed(lab: Lab) -> None:
    lab.cut("b", "a")
    lab.cut("c", "a")
    wait_until(lambda: lab.states("b")["a"] == lab.states("c")["a"] == "dead", "the deaf host to be given up")
    wait_until(lambda: lab.states("b")["c"] == lab.states("c")["b"] == "alive", "the others to keep each other")
    lab.heal()
    wait_until(lab.converged, "the deaf host to return")


def test_host_without_outbound_traffic_is_dead_until_healed(lab: Lab) -> None:
    lab.cut("a", "b")
    lab.cut("a", "c")
    wait_until(lambda: lab.states("b")["a"] == lab.states("c")["a"] == "dead", "the mute host to be given up")
    lab.heal()
    wait_until(lab.converged, "the mute host to return")


@pytest.fixture(scope="module")
def without_udp(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    yield from open_lab(Path(tmp_path_factory.mktemp("tcp")), "local", MESHNODE_GOSSIP_TRANSPORT="tcp")


def test_tcp_gossip_detects_and_heals_a_partition(without_udp: Lab) -> None:
    without_udp.cut_both_ways("a", "b", "c")
    wait_until(lambda: alone(without_udp, "a"), "both sides to give each other up")
    without_udp.heal()
    wait_until(without_udp.converged, "both sides to find each other")


@pytest.fixture(scope="module")
def lan(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    yield from open_lab(Path(tmp_path_factory.mktemp("lan")), "lan")


@pytest.mark.soak
@pytest.mark.timeout(600)
def test_both_sides_reconverge_after_a_cut_of_two_minutes_on_the_lan_profile(lan: Lab) -> None:
    lan.cut_both_ways("a", "b", "c")
    wait_until(lambda: alone(lan, "a"), "both sides to give each other up")
    holds(lambda: alone(lan, "a"), "a cut stays a cut", 120)
    lan.heal()
    wait_until(lan.converged, "both sides to find each other", 90)
