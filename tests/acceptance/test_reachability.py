"""How a node is reached behind firewalls, at a small MTU, and when its network changes."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.netns.site import Site, open_site
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.netns, pytest.mark.timeout(600)]

SEED = ("--seed", "10.77.0.1:7700")
#: Rejecting spares the tests the timeouts of dropping, which test_team_site covers.
REJECT = "-j REJECT --reject-with tcp-reset"


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with open_site(tmp_path, "local") as site:
        site.lab.environment["MESHNODE_WORKERS"] = "0"
        site.add_host("b", "10.77.0.2")
        yield site


def wait_for_address(site: Site, observer: str, host: str, ending: str) -> None:
    def is_alive_there() -> bool:
        member = site.lab.members(observer).get(host)
        return member is not None and member["state"] == "alive" and member["address"].endswith(ending)

    wait_until(is_alive_there, f"{observer} to see {host} at {ending}")


@pytest.mark.parametrize(
    ("rule", "reason"),
    [
        (f"INPUT -p tcp --dport 7703 {REJECT}", "a cannot connect to this node on TCP 10.77.0.2:7703"),
        (f"OUTPUT -p tcp -d 10.77.0.1 --dport 7701 {REJECT}", "this node cannot connect to a on TCP 10.77.0.1:7701"),
        ("INPUT -p udp -j DROP", "UDP 10.77.0.1:7700 does not respond to gossip"),
    ],
)
def test_a_blocked_port_makes_a_node_outbound_only_or_fails_its_join(site: Site, rule: str, reason: str) -> None:
    site.start_and_wait("a")
    site.sh("b", f"iptables -A {rule}")
    site.start_and_wait("b", *SEED)
    assert site.network("b")["outbound_only"] == reason
    site.wait_together("a", "b")
    wait_until(lambda: "through relay a" in site.lab.meshnode("a", "doctor", "--json").stdout, "the doctor's report")
    assert ".invalid" not in site.lab.meshnode("b", "doctor", "--json").stdout
    site.kill("b")

    site.sh("a", f"iptables -A INPUT -p tcp --dport 7700 {REJECT}")
    failed = site.lab.meshnode("b", "start", "--bind", "0.0.0.0", *SEED, "--join-timeout", "6")
    assert failed.returncode == 1
    expected = ["allow outgoing TCP to port 7700"] if "UDP" in reason else [reason, "TCP 10.77.0.1:7700 cannot relay"]
    assert all(part in failed.stderr for part in expected), failed.stderr


def test_a_script_connects_through_a_published_port_with_default_settings(site: Site) -> None:
    """As with `docker run -p 8800:7700`: the node advertises an address that only its own network reaches."""
    site.add_nat("inside", "10.77.0.9")
    forward = "-i wan -p tcp --dport"
    site.sh("inside-r", f"iptables -t nat -A PREROUTING {forward} 8800 -j DNAT --to-destination 192.168.1.2:7700")
    site.sh("inside-r", f"iptables -A FORWARD {forward} 7700 -j ACCEPT")
    site.start_and_wait("inside")
    script = f"""
import meshnode
with meshnode.connect("10.77.0.9:8800", key_file={site.lab.environment["MESHNODE_KEY_FILE"]!r}) as mesh:
    mesh.variables.register("n", int, 41)
    mesh.variables.set("n", 42)
"""
    (site.lab.folder / "script.py").write_text(script)
    site.sh("b", f"{sys.executable} {site.lab.folder / 'script.py'}")
    assert site.succeed("inside", "vars", "get", "n").strip() == "42"


def test_a_laptop_follows_its_network_to_a_new_address_to_nat_and_back(site: Site) -> None:
    site.sh("b", "ip link add docker0 type bridge; ip address add 10.77.99.1/24 dev docker0; ip link set docker0 up")
    site.start_and_wait("a")
    site.start_and_wait("b", *SEED)
    site.sh("b", "ip address flush dev eth0")
    wait_until(lambda: site.lab.states("b")["a"] == "dead", "b to be alone")
    site.sh("b", "ip address add 10.77.0.22/24 dev eth0")
    wait_for_address(site, "a", "b", "10.77.0.22:7700")

    site.sh("b", "ip address flush dev eth0")
    site.add_nat("b", "10.77.0.9", forwards="-p tcp")
    wait_for_address(site, "a", "b", ".invalid:7700")
    site.succeed("b", "vars", "register", "n", "int", "1")

    site.sh("b", "ip link del home; ip address add 10.77.0.2/24 dev eth0")
    wait_for_address(site, "a", "b", "10.77.0.2:7700")
    assert "outbound_only" not in site.network("b")
    assert "10.77.99.1" not in (site.lab.folder / "b.log").read_text()


def test_a_laptop_finds_a_relay_although_its_connections_outlast_the_move(site: Site) -> None:
    """Pings over the coordination channel then keep every member alive, so the laptop is never alone."""
    site.start_and_wait("a")
    site.start_and_wait("b", *SEED)
    site.wait_together("a", "b")
    site.sh("b", "iptables -A OUTPUT -p udp -d 10.77.0.1 -j DROP; ip address add 10.77.0.22/24 dev eth0")
    site.sh("b", "ip route add 10.77.0.1 dev eth0 src 10.77.0.22")
    wait_for_address(site, "a", "b", ".invalid:7700")


def test_a_box_whose_relay_falls_silent_switches_to_a_member_that_is_not_its_seed(site: Site) -> None:
    site.add_nat("box", "10.77.0.9")  # UDP gets out, so only the dial-back check reveals the NAT
    site.start_and_wait("a")
    site.start_and_wait("b", *SEED)
    site.start_and_wait("box", *SEED)
    site.wait_together("a", "b", "box")
    assert site.network("box")["outbound_only"].startswith("a cannot connect to this node on TCP 192.168.1.2:7701")
    site.sh("a", "ip link set eth0 down")
    wait_for_address(site, "b", "box", f"{site.lab.members('b')['b']['node_id']}.invalid:7700")
    site.wait_together("b", "box")


def test_a_founder_that_guessed_the_wrong_interface_is_corrected_by_its_first_joiner(site: Site) -> None:
    site.sh("a", "ip link add docker0 type bridge; ip address add 10.77.99.1/24 dev docker0; ip link set docker0 up")
    site.sh("a", "ip route add default dev docker0")
    site.start_and_wait("a")
    assert site.lab.members("a")["a"]["address"] == "10.77.99.1:7700"
    site.start_and_wait("b", *SEED)
    wait_for_address(site, "b", "a", "10.77.0.1:7700")
    wait_for_address(site, "a", "b", "10.77.0.2:7700")


def test_the_largest_records_spread_at_mtu_1280_without_fragments(site: Site) -> None:
    site.add_host("c", "10.77.0.3")
    for host in "abc":
        site.sh(host, "ip link set eth0 mtu 1280")
    tag = ("--tag", "note=" + "x" * 490)
    site.start_and_wait("a", *tag)
    site.start_and_wait("b", *SEED, *tag)
    site.start_and_wait("c", *SEED, *tag, "--outbound-only")
    site.wait_together("a", "b", "c")
    wait_until(lambda: site.lab.members("b")["c"]["round_trip_s"], "a relayed probe")
    assert "outbound_only" not in site.network("b")
    for host in "abc":
        names, values = (line.split() for line in site.sh(host, "grep ^Ip: /proc/net/snmp").splitlines())
        assert dict(zip(names, values, strict=True))["FragCreates"] == "0"
