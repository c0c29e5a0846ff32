"""Runs `meshnode doctor` against real nodes and one with a skewed clock."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from meshnode import Config, Node
from meshnode.cli.doctor import command as doctor
from meshnode.cluster.membership.messages import Alive, JoinRequest, JoinResponse, Record, decode_datagram, encode
from meshnode.cluster.membership.udp_transport import PlainEnvelope
from meshnode.core.host import node_registry
from meshnode.core.host.node_registry import LocalNode
from tests.meshnode.cli.command import CommandLine, Outcome
from tests.support.ports import free_base
from tests.support.relay import TcpRelay


@asynccontextmanager
async def running(**settings: Any) -> AsyncIterator[Node]:
    async with Node(Config(name="patient", port=0, http=False, gossip_profile="local", **settings)) as node:
        yield node


async def examine(meshnode: CommandLine, address: str, *more: str, shows: str) -> tuple[int, dict[str, Any]]:
    """Return the exit code and the checks by name, once the output contains `shows`."""
    outcome = await meshnode.doctor(address, *more, "--json", until=lambda done: shows in done.out)
    return outcome.code, checks_of(outcome, address)


def checks_of(outcome: Outcome, address: str) -> dict[str, Any]:
    checks = {one["check"].removeprefix(f"{address}: "): one for one in outcome.json["checks"]}
    assert all(bool(one["advice"]) != one["ok"] for one in checks.values()), "each problem, and no other, has advice"
    return checks


async def healthy(meshnode: CommandLine, address: str, *more: str) -> dict[str, Any]:
    """Return the checks by name, once all of them pass."""
    outcome = await meshnode.doctor(address, *more, "--json")
    assert outcome.code == 0, outcome.out
    return checks_of(outcome, address)


def port_of(address: str) -> str:
    return address.rpartition(":")[2]


async def test_a_healthy_node_passes_every_check(meshnode: CommandLine) -> None:
    async with running(direct_links=True) as node:
        address = node.ready["gossip"]
        checks = await healthy(meshnode, address)
        channels = {
            f"{name}, TCP {endpoint.removeprefix('tcp://')}" for name, endpoint in node.ready["channels"].items()
        }
        gossip = f"gossip, UDP {port_of(address)}"
        writes = f"small calls and variables, TCP {port_of(address)}"
        assert set(checks) >= {"name", gossip, writes, "mesh key", "clock", "advertised address", *channels}
        assert "patient of mesh" in checks[gossip]["found"]
        assert len(node.members()) == 1, "a probe does not add a member"


async def test_the_key_of_a_local_mesh_is_found_automatically(meshnode: CommandLine, tmp_path: Path) -> None:
    key = tmp_path / "mesh.key"
    assert (await meshnode.run("keygen", "--out", str(key))).code == 0
    async with Node(Config(name="keyed", port=0, gossip_profile="local", key_file=key)) as node:
        with node_registry.registered(node.ready, node.token):
            checks = await healthy(meshnode, node.ready["gossip"])
            by_name = await healthy(meshnode, f"localhost:{port_of(node.ready['gossip'])}")
    assert checks["mesh key"]["found"] == by_name["mesh key"]["found"] == "accepted"


async def test_correct_missing_wrong_and_unneeded_keys_are_diagnosed(meshnode: CommandLine, tmp_path: Path) -> None:
    key, other = tmp_path / "mesh.key", tmp_path / "other.key"
    for path in (key, other):
        assert (await meshnode.run("keygen", "--out", str(path))).code == 0
    async with running(key_file=key) as node:
        address = node.ready["gossip"]
        gossip = f"gossip, UDP {port_of(address)}"
        checks = await healthy(meshnode, address, "--mesh-key", str(key))
        assert checks["mesh key"]["found"] == "accepted"
        code, checks = await examine(meshnode, address, shows="pass it with --mesh-key")
        assert (code, checks[gossip]["ok"]) == (1, False)
        assert "--mesh-key" in checks[gossip]["advice"]
        code, checks = await examine(meshnode, address, "--mesh-key", str(other), shows="meshnode keys list")
        assert code == 1
        assert "meshnode keys list" in checks[gossip]["advice"]
    async with running(insecure=1) as node:
        code, checks = await examine(meshnode, node.ready["gossip"], "--mesh-key", str(key), shows="with --insecure")
        assert (code, checks["mesh key"]["ok"]) == (1, False)


async def test_tcp_gossip_is_detected(meshnode: CommandLine) -> None:
    async with running(gossip_transport="tcp") as node:
        checks = await healthy(meshnode, node.ready["gossip"])
        assert "--gossip-transport tcp" in checks[f"gossip, TCP {port_of(node.ready['gossip'])}"]["found"]


async def test_a_seed_behind_one_forwarded_port_is_a_hint_and_no_problem(meshnode: CommandLine) -> None:
    async with running() as node, TcpRelay(node.ready["gossip"]) as forwarder:
        address = forwarder.address.removeprefix("tcp://")
        outcome = await meshnode.doctor(address, "--json")
    checks = {one["check"]: one for one in outcome.json["checks"] if one["check"].startswith(address)}
    assert all(one["ok"] for one in checks.values())
    assert "joins as outbound-only" in checks[f"{address}: relay, TCP {port_of(address)}"]["advice"]


async def test_the_route_to_each_peer_is_shown(meshnode: CommandLine) -> None:
    async with Node(Config(name="hub", port=0, gossip_profile="wan")) as hub:
        joining = {"port": 0, "seeds": [hub.ready["gossip"]], "gossip_profile": "wan", "http": False, "workers": 0}
        async with Node(Config(name="near", **joining)), Node(Config(name="box", outbound_only=True, **joining)):
            with node_registry.registered(hub.ready, hub.token):
                doctor = await meshnode.doctor("--json", until=lambda done: "through relay hub" in done.out)
                members = await meshnode.run("members")
    found = {one["check"]: one["found"] for one in doctor.json["checks"]}
    assert (found["hub: peers reached directly"], found["hub: peers reached through relay hub"]) == ("near", "box")
    assert "via hub" in members.out


async def test_an_unreachable_advertised_address_is_reported(meshnode: CommandLine) -> None:
    async with running(advertise="127.0.0.2") as node:
        port = port_of(node.ready["gossip"])
        code, checks = await examine(meshnode, f"127.0.0.1:{port}", shows="--advertise 127.0.0.1")
        assert (code, checks["advertised address"]["ok"]) == (1, False)
        assert f"127.0.0.2:{port}" in checks["advertised address"]["found"]
        assert "--advertise 127.0.0.1" in checks["advertised address"]["advice"]


async def test_a_stopped_node_is_one_table_row_but_all_checks_in_json(
    meshnode: CommandLine,
) -> None:
    port = free_base()
    code, checks = await examine(meshnode, f"127.0.0.1:{port}", shows="connection refused")
    channels = {
        f"{name}, TCP 127.0.0.1:{port + at}"
        for at, name in enumerate(("inference", "coordination", "telemetry", "real_time"), 1)
    }
    problems = {name: one["found"] for name, one in checks.items() if not one["ok"]}
    assert (code, problems) == (1, dict.fromkeys({f"gossip, UDP {port}", *channels}, "connection refused"))
    assert checks[f"gossip, UDP {port}"]["advice"] == "start the node, or correct the address"
    output = (await meshnode.run("doctor", f"127.0.0.1:{port}")).out
    assert output.count("PROBLEM") == 1
    assert "no node listens" in output


async def test_component_findings_in_json_start_with_the_status(meshnode: CommandLine) -> None:
    async with Node(Config(name="whole", port=0, gossip_profile="local")) as node:
        with node_registry.registered(node.ready, node.token):
            outcome = await meshnode.doctor("--json")
    found = {one["check"]: one["found"] for one in outcome.json["checks"]}
    assert found["whole: membership"] == "ok alive=1"
    assert found["whole: storage"] == "off"


async def test_the_port_for_direct_links_is_not_checked_if_they_are_off(meshnode: CommandLine) -> None:
    async with running() as node:
        checks = await healthy(meshnode, node.ready["gossip"])
    assert not [name for name in checks if "small calls" in name]


async def test_a_closed_port_for_replicated_writes_is_a_hint_and_no_problem(meshnode: CommandLine) -> None:
    base = free_base()
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", base))  # so the node can't listen there, and nobody does
        async with Node(
            Config(name="narrow", port=base, direct_links=True, http=False, gossip_profile="local")
        ) as narrow:
            address = narrow.ready["gossip"]
            async with Node(Config(name="wide", port=0, seeds=[address], gossip_profile="local")) as wide:
                with node_registry.registered(wide.ready, wide.token):
                    outcome = await meshnode.doctor(address)
    hints = [line for line in outcome.out.splitlines() if "small calls and variables" in line]
    assert outcome.code == 0
    assert len(hints) == 2, "from outside, and as a member of its mesh"
    for hint in hints:
        assert " hint " in hint
        assert "refused" in hint
        assert f"allow TCP to {address}" in hint


class LateClock(asyncio.DatagramProtocol):
    """Responds to join requests with a clock that is two minutes behind."""

    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        self.address = "{}:{}".format(*transport.get_extra_info("sockname"))

    def datagram_received(self, data: bytes, addr: tuple[Any, ...]) -> None:
        request = decode_datagram(PlainEnvelope().open(data, None)[0])
        assert isinstance(request, JoinRequest)
        record = Record(node_id="a" * 32, name="late", incarnation=1, address=self.address, started=1)
        clock_ms = int((time.time() - 120) * 1000)
        response = JoinResponse(request.nonce, "m", encode(Alive(record)), None, clock_ms)
        self.transport.sendto(PlainEnvelope().seal(encode(response), None), addr)


async def test_clock_skew_is_reported(meshnode: CommandLine) -> None:
    transport, late = await asyncio.get_running_loop().create_datagram_endpoint(LateClock, ("127.0.0.1", 0))
    try:
        code, checks = await examine(meshnode, late.address, shows="NTP")
    finally:
        transport.close()
    assert (code, checks["clock"]["ok"]) == (1, False)
    assert float(checks["clock"]["found"].split()[0]) == pytest.approx(120, abs=1)  # less exact if the probe is slow
    assert "behind" in checks["clock"]["found"]
    assert "NTP" in checks["clock"]["advice"]


def test_each_node_of_this_machine_is_examined(monkeypatch: pytest.MonkeyPatch) -> None:
    base = free_base()
    nodes = [LocalNode(f"127.0.0.1:{base + number}", name=name) for number, name in enumerate("ab")]
    monkeypatch.setattr(doctor, "running", lambda: nodes)
    assert [(one.check, one.ok) for one in doctor._check_local_nodes(None, None)] == [("a", False), ("b", False)]
    monkeypatch.setattr(doctor, "running", list)
    assert [(one.check, one.ok) for one in doctor._check_local_nodes(None, None)] == [("local node", True)]
