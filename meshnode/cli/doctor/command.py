"""The `doctor` command, which diagnoses connectivity and node health and suggests fixes."""

from __future__ import annotations

import errno
import ipaddress
import os
import socket
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from meshnode.cli.common.options import json_option
from meshnode.cli.common.output import print_json, print_table, result_stream
from meshnode.cli.connection.flags import tls_ca_option
from meshnode.cli.connection.http_client import get
from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.cli.doctor.findings import DoctorCheck, print_checks
from meshnode.cli.doctor.keys import check_exposure, check_keys, keys_of
from meshnode.cli.doctor.routes import check_absent, check_routes
from meshnode.cli.monitoring.status import details
from meshnode.core.addresses import is_loopback, join_address, split_address
from meshnode.core.host.join_settings import settings_for_saved_mesh, settings_for_seeds
from meshnode.core.host.node_registry import find, running, running_elsewhere
from meshnode.core.host.runtime_directory import runtime_dir
from meshnode.core.host.setup_advice import free_base_port, restart_dead_nodes, start_with
from meshnode.core.host.user_directories import state_dir
from meshnode.core.text.counts import counted
from meshnode.errors import ConfigError, MeshError

if TYPE_CHECKING:
    from meshnode.cli.doctor.join_probe import ProbeResponse
    from meshnode.cli.doctor.keys import NodeKeys
    from meshnode.core.host.node_registry import LocalNode


PROBE_TIMEOUT_S = 2.0
REFUSED = os.strerror(errno.ECONNREFUSED).lower()
HEALTH_TIMEOUT_S = 5.0  # a local node that takes longer is suspended or overloaded
MAX_CONCURRENT_PROBES = 8  # concurrent probes
NO_LEADER = "no leader"  # prefix of the consensus problem when voters are missing
CHANNELS = ("inference", "coordination", "telemetry", "real_time")


@click.command()
@click.argument("addresses", metavar="[HOST:PORT]...", nargs=-1)
@click.option("--seed", "seeds", metavar="HOST:PORT", multiple=True, help="A node to check, like HOST:PORT.")
@click.option(
    "--mesh-key",
    "key_file",
    metavar="FILE",
    type=click.Path(path_type=Path),
    envvar="MESHNODE_KEY_FILE",
    help="The mesh's key, if it has one.",
)
@click.option("--node", metavar="NAME|HOST:HTTPPORT|URL", help="Check this node [all on this machine].")
@tls_ca_option
@json_option
def doctor(
    addresses: tuple[str, ...], seeds: tuple[str, ...], key_file: Path | None, node: str | None, as_json: bool
) -> None:
    """Diagnose problems and suggest fixes.

    Checks this machine, its nodes, and each HOST:PORT as a joining node would use it: DNS name, gossip, mesh key,
    clock, address and channels. Requests one token from each model, unless Ollama would have to load it. Exit 1 on a
    problem; hints do not affect the exit code.
    """
    probed = list(dict.fromkeys([*addresses, *seeds]))
    connection = MeshConnection(node, tuple(probed))
    is_mesh_elsewhere = connection.follows_variable and connection.is_temporary
    if is_mesh_elsewhere:
        probed = list(connection.variable_seeds)
    for address in probed:
        split_address(address)

    def probe(address: str) -> list[DoctorCheck]:
        return list(_check_address(address, key_file or _local_key_file(address)))

    checks = [
        *_check_host(),
        *chain.from_iterable(_map_concurrently(probe, probed)),
        *_check_local_nodes(node, None if is_mesh_elsewhere else key_file),  # they belong to another mesh
    ]
    if as_json:
        print_json({"ok": all(check.ok for check in checks), "checks": [check.to_json() for check in checks]})
    elif result_stream().isatty():
        print_checks(checks)
    else:
        rows = (
            (
                check.check,
                check.status,
                check.found if check.shown is None else check.shown,
                check.advice,
            )
            for check in checks
            if check.shown != ""
        )
        print_table(("check", "", "found", "what to do"), rows)
    if not all(check.ok for check in checks):
        click.get_current_context().exit(1)


def _check_host() -> Iterator[DoctorCheck]:
    from meshnode.core.host.failed_writes import full_disk

    try:
        yield DoctorCheck("runtime directory", True, str(runtime_dir()))
    except ConfigError as error:
        yield DoctorCheck("runtime directory", False, str(error), "set MESHNODE_RUNTIME_DIR")
    with suppress(ConfigError):  # no home directory
        if full := full_disk(state_dir()):
            yield DoctorCheck("disk space", False, full, "free disk space: runs are stored there")
    name = socket.gethostname()
    found = _resolve(name)
    if isinstance(found, str):
        yield DoctorCheck("own name", True, f"{name}: {found}; nodes reach each other by address")
    else:
        yield DoctorCheck("own name", True, f"{name} is {', '.join(found)}")


def _check_local_nodes(wanted: str | None, key_file: Path | None) -> Iterator[DoctorCheck]:
    """Check the named node or all local nodes, and probe each member that they cannot reach."""
    from meshnode.cli.doctor.models import check_models

    try:
        nodes = running() if wanted is None else [find(wanted)]
    except MeshError as error:
        yield DoctorCheck("node", False, str(error), "choose another with --node")
        return
    if not nodes:
        yield from _check_without_node(key_file)
    health = dict(zip(nodes, _map_concurrently(_health, nodes), strict=True))
    silent = [node for node in nodes if isinstance(health[node], str)]
    yield from (_unresponsive_check(node, str(health[node])) for node in silent)
    nodes = [node for node in nodes if node not in silent]
    keys = _map_concurrently(keys_of, nodes)
    if len(meshes := {one.node.mesh_id: one for one in keys if one.node.mesh_id}) > 1:
        first = next(iter(meshes.values()))
        flags = f"--seed {first.node.gossip}" + (f" --mesh-key {first.file}" if first.file else "")
        result = f"{len(meshes)} separate meshes; to join the first, start a node with {flags}"
        yield DoctorCheck("meshes here", True, result)
    wrong_keys = list(check_keys(keys, key_file))
    yield from wrong_keys
    yield from chain.from_iterable(_map_concurrently(check_exposure, nodes))
    # Do not probe nodes with mismatched keys: the result would wrongly blame the network.
    known = [*silent, *(nodes if any(not one.ok for one in wrong_keys) else ())]
    probed = {node.gossip for node in known}

    def probe(one: NodeKeys) -> tuple[list[DoctorCheck], list[UnreachableMember]]:
        found = health[one.node]
        return _node(one, key_file, found) if isinstance(found, dict) else ([], [])

    missing: dict[str, UnreachableMember] = {}
    for checks, missed in _map_concurrently(probe, keys):
        yield from checks
        missing = {**{one.address: one for one in missed if one.address not in probed}, **missing}
    yield from chain.from_iterable(
        _map_concurrently(lambda one: list(_check_address(one.address, one.key_file, one.title)), missing.values())
    )
    first_of_each = {one.mesh_id or one.http: one for one in nodes}.values()
    yield from chain.from_iterable(_map_concurrently(lambda node: list(_programs(node)), first_of_each))
    yield from check_models(nodes)


def _check_without_node(key_file: Path | None) -> Iterator[DoctorCheck]:
    """Probe the saved mesh as this machine's node would when it starts. One reachable member is enough."""
    if (saved := settings_for_saved_mesh()) is None:
        yield DoctorCheck("local node", True, "none is running here")
        return
    yield DoctorCheck("local node", True, running_elsewhere() or "it is stopped; `meshnode up` starts it")
    probes = _map_concurrently(lambda seed: list(_check_address(seed, key_file or saved["key_file"])), saved["seeds"])
    passed = [checks for checks in probes if all(check.ok for check in checks)]
    yield from chain.from_iterable(passed or probes)


def _health(node: LocalNode) -> dict[str, Any] | str:
    """Return a node's health report, or an error message."""
    try:
        found: dict[str, Any] = get(node, "/health", timeout_s=HEALTH_TIMEOUT_S)
    except MeshError as error:
        return str(error)
    return found


def _unresponsive_check(node: LocalNode, why: str) -> DoctorCheck:
    advice = "see its log"
    if node.pid is not None and "did not respond" in why:
        advice = f"process {node.pid} may be suspended (`kill -CONT {node.pid}` resumes it) or overloaded; {advice}"
    return DoctorCheck(node.name or node.http, False, why.removesuffix("; see its log"), advice)


def _local_key_file(address: str) -> Path | None:
    """Return the key file for the mesh at this address, if it is the saved mesh or has a local member.

    On loopback, it is otherwise the Unix user's key, as for a node that joins there.
    """
    from meshnode.cluster.security.user_key import user_key_file

    known = settings_for_seeds([address])
    if not known and is_loopback(split_address(address)[0]):
        return user_key_file()
    used = known.get("key_file")
    return Path(used) if used is not None and os.access(used, os.R_OK) else None


class UnreachableMember(NamedTuple):
    """A member that a local node considers suspect or dead."""

    address: str
    title: str
    key_file: Path | None


def _node(
    keys: NodeKeys, given: Path | None, health: dict[str, Any]
) -> tuple[list[DoctorCheck], list[UnreachableMember]]:
    """Return the checks of a local node, and its unreachable members."""
    found = keys.node
    try:
        members = get(found, "/members?releases")
    except MeshError as error:
        return [DoctorCheck(found.name or found.http, False, str(error), "see its log")], []
    checks = [
        _check_component(f"{found.name or found.http}: {name}", part, found.gossip)
        for name, part in health["components"].items()
        if name != "name"  # `_shared_names` covers every node
    ]
    key_file = keys.usable_file(given)
    checks += _shared_names(members)
    me: dict[str, Any] = next((member for member in members if member["node_id"] == found.node_id), {})
    checks += check_routes(found.name or found.http, me, members) if me else ()
    if not me.get("outbound_only"):
        if me and (key_file is not None or not keys.accepted):  # without the key it would not respond at any address
            checks += _own_address(found, me["address"], health["components"].get("membership", {}), key_file)
        if not (links := _check_peer_links(found, members)).is_clean:
            checks.append(links)
        checks += _check_relay_ports(found, members)
    theirs = key_file or given or (keys.file if keys.held else None)
    # Clients are transient, so a dead one is not a problem.
    gone = [one for one in members if one["state"] in ("suspect", "dead") and one["role"] != "client"]
    relayed = [one for one in gone if one.get("outbound_only") or me.get("outbound_only")]
    checks += [check_absent(one, members) for one in relayed]
    dialable = [one for one in gone if one not in relayed]
    return checks, [UnreachableMember(one["address"], f"{one['name']} ({one['state']})", theirs) for one in dialable]


def _check_component(title: str, part: dict[str, Any], gossip: str | None = None) -> DoctorCheck:
    """Convert a component's health to a check. gossip: the node's address, if it runs on this machine."""
    from meshnode.core.host.failed_writes import ADVICE

    result = details(part)
    if "cannot_relay" in part:
        advice = free_base_port(split_address(gossip)[1]) if gossip else "run `meshnode doctor` there"
        return DoctorCheck(title, False, f"{part['cannot_relay']}, so no machine can join through this node", advice)
    if "outbound_only" in part and part.get("status") == "ok":
        shown = f"outbound-only through TCP {part['relay']}, because {part['outbound_only']}"
        advice = "" if "--outbound-only" in shown else "if peers should dial it, open those ports or set --advertise"
        return DoctorCheck(title, True, f"ok {result}", advice, shown=shown)
    if part.get("status") in ("ok", "off"):
        return DoctorCheck(
            title, True, f"{part.get('status')} {result}".strip(), shown=result or str(part.get("status"))
        )
    advice = f"{ADVICE}; a restart loses unwritten data" if "unwritten" in part else "see the node's log"
    if str(part.get("problem")).startswith(NO_LEADER):
        advice = restart_dead_nodes() or "start them again"
        advice += "; only if their disks are lost for good, see `meshnode raft recover --help`"
    shown = part.get("problem") or result or str(part.get("status"))
    return DoctorCheck(title, False, f"{part.get('status')} {result}".strip(), advice, shown=shown)


def _programs(found: LocalNode) -> Iterator[DoctorCheck]:
    """Report programs that failed to build on any node."""
    try:
        programs = get(found, "/programs")
    except MeshError:
        return  # the health check reports an unresponsive node
    for program in programs:
        for name, why in program.get("unable", {}).items():
            advice = f"fix it on {name}, then run `meshnode reload` there; until then its tasks go to other nodes"
            yield DoctorCheck(f"program {program['name']} on {name}", False, why, advice)


def _shared_names(members: list[dict[str, Any]]) -> Iterator[DoctorCheck]:
    """Check for duplicate names, which make addressing by name ambiguous."""
    ids_by_name: dict[str, list[str]] = {}
    for one in members:
        if one["state"] == "alive" and one["role"] != "client":
            ids_by_name.setdefault(one["name"], []).append(one["node_id"][:12])
    for name, ids in ids_by_name.items():
        if len(ids) > 1:
            result = f"{len(ids)} nodes have this name: {', '.join(ids)}"
            yield DoctorCheck(f"{name}: name", False, result, "start all but one of them with another --name")


def _own_address(
    node: LocalNode, address: str, membership: dict[str, Any], key_file: Path | None
) -> Iterator[DoctorCheck]:
    """Check that a local node is reachable at its advertised address.

    Behind NAT this can fail locally and still work from other machines.
    """
    from meshnode.cli.doctor.join_probe import ProbeResponse, probe_node

    name = f"{node.name or node.http}: advertised address"
    advice = (
        f"others use it to reach this node: {start_with('--advertise HOST[:PORT]')}, using this machine's "
        f"address or its public one; behind NAT, check with `meshnode doctor {address}` on another "
        "machine"
    )
    host, port = split_address(address)
    targets = _resolve(host)
    if isinstance(targets, str):
        yield DoctorCheck(name, False, f"{address}: {targets}", advice)
        return
    tries = [*targets, *targets]  # try twice, because a busy node responds late
    result = next(
        (answer for one in tries if isinstance(answer := probe_node(one, port, key_file), ProbeResponse)), None
    )
    if result is not None:
        other = "" if result.node_id == node.node_id else f"{address} is {result.name}, another node"
        yield DoctorCheck(name, not other, other or address, advice if other else "")
        return
    suspicions = membership.get("refuted", 0)
    suffix = f", and peers suspected this node {counted(suspicions, 'time')}" if suspicions else ""
    yield DoctorCheck(name, False, f"{address} is unreachable from here{suffix}", advice)


def _check_address(address: str, key_file: Path | None, name: str = "") -> Iterator[DoctorCheck]:
    """Check everything that a joining node needs: DNS, gossip, key, clock, channels and advertised address."""
    from meshnode.cli.doctor.join_probe import ProbeResponse, probe_node, probe_relay

    host, port = split_address(address)
    title = name or address
    found = _resolve(host)
    if isinstance(found, str):
        advice = f"use {host}'s IP address, or add the name to DNS or /etc/hosts"
        yield DoctorCheck(f"{title}: name", False, f"{host}: {found}", advice)
        return
    yield DoctorCheck(f"{title}: name", True, f"{host} is {', '.join(found)}")
    silent: DoctorCheck | None = None
    result: ProbeResponse | str = ""
    for one in found:
        result = probe_node(one, port, key_file)
        if isinstance(result, ProbeResponse):
            break
    if isinstance(result, ProbeResponse):
        yield from _check_response(title, host, port, found, result, key_file)
        if result.direct_links:
            yield _check_direct_links(f"{title}: small calls and variables, TCP {port}", {join_address(host, port): ""})
        channels = result.channels
    elif "is outbound-only" in result:
        advice = "run `meshnode doctor` there to see why"
        yield DoctorCheck(f"{title}: gossip, UDP {port}", True, result.removeprefix("refused: "), advice)
        return
    elif relay := next(filter(None, (probe_relay(one, port, key_file) for one in found)), None):
        summary = f"{relay.name} of mesh {relay.mesh_id[:12]} answers on TCP {port} only, so it will be the relay"
        advice = f"a node here joins as outbound-only; to avoid the relay, allow UDP {port} and the four channel ports"
        yield DoctorCheck(f"{title}: relay, TCP {port}", True, summary, advice)
        yield _clock(title, relay.ahead_s)
        return
    else:
        silent = DoctorCheck(f"{title}: gossip, UDP {port}", False, result, _no_response_advice(port, key_file))
        # With a fixed base port, the channels use the next four.
        ports = enumerate(range(port + 1, min(port + 5, 65536)))
        channels = {CHANNELS[index]: join_address(host, at) for index, at in ports}
    failures = _map_concurrently(lambda target: _tcp_error(*split_address(target)), channels.values())
    follows = False  # whether the channel failures only repeat the gossip failure
    if silent is not None:
        follows = REFUSED in silent.found and all(failure == REFUSED for failure in failures)
        if follows:
            shown = f"{host} is reachable, but no node listens on {port}"
            silent = replace(silent, advice="start the node, or correct the address", shown=shown)
        yield silent
    for (channel, target), failure in zip(channels.items(), failures, strict=True):
        advice = f"allow TCP to {target}; if others cannot reach that address, {start_with('--advertise HOST')}"
        yield DoctorCheck(
            f"{title}: {channel}, TCP {target}",
            not failure,
            failure or "accepts",
            advice if failure else "",
            shown="" if follows else None,
        )


def _check_direct_links(name: str, targets: Mapping[str, str]) -> DoctorCheck:
    """Check the direct-link ports in a mapping of address to member name."""
    failures = _map_concurrently(lambda target: _tcp_error(*split_address(target)), targets)
    closed = {target: failure for target, failure in zip(targets, failures, strict=True) if failure}
    if not closed:
        return DoctorCheck(name, True, "accepts")
    result = "; ".join(f"{targets[target]} {target}: {failure}".lstrip() for target, failure in closed.items())
    advice = f"allow TCP to {' and '.join(closed)}; otherwise small calls and shared variables take longer"
    return DoctorCheck(name, True, result, advice)


def _check_peer_links(node: LocalNode, members: list[dict[str, Any]]) -> DoctorCheck:
    """Check the direct-link ports of a local node's first few live peers."""
    targets = {
        one["address"]: one["name"]
        for one in members
        if one["state"] == "alive" and one["role"] != "client" and one["node_id"] != node.node_id
        if one.get("direct_links") and not one.get("outbound_only")
    }
    return _check_direct_links(
        f"{node.name or node.http}: small calls and variables", dict(list(targets.items())[:MAX_CONCURRENT_PROBES])
    )


def _check_relay_ports(node: LocalNode, members: list[dict[str, Any]]) -> Iterator[DoctorCheck]:
    """Report the relays of live members that a local node cannot connect to."""
    used = {one.get("relay") for one in members if one["state"] == "alive"} - {node.node_id}
    relays = [one for one in members if one["node_id"] in used and not one.get("outbound_only")]
    failures = _map_concurrently(lambda relay: _tcp_error(*split_address(relay["address"])), relays)
    for relay, failure in zip(relays, failures, strict=True):
        if failure:
            advice = f"allow TCP to {relay['address']}, or this node cannot call the members behind that relay"
            yield DoctorCheck(f"{node.name or node.http}: relay {relay['name']}", False, failure, advice)


def _no_response_advice(port: int, key_file: Path | None) -> str:
    from meshnode.cluster.security.replay_protection import SKEW_S
    from meshnode.cluster.security.user_key import is_user_key

    advice = f"start the node, or allow UDP {port} through the firewalls in both directions"
    if key_file is None or is_user_key(key_file):
        return f"{advice}; if the mesh has a key of its own, pass it with --mesh-key, or the node will not respond"
    return (
        f"{advice}; or its mesh key differs (compare `meshnode keys list` on both hosts), or the clocks "
        f"are more than {SKEW_S:g} s apart (compare `date`)"
    )


def _check_response(
    title: str, host: str, port: int, found: list[str], result: ProbeResponse, key_file: Path | None
) -> Iterator[DoctorCheck]:
    summary = f"{result.name} of mesh {result.mesh_id[:12]} answers"
    if result.transport == "tcp":
        summary += "; join it with --gossip-transport tcp"
    yield DoctorCheck(f"{title}: gossip, {result.transport.upper()} {port}", True, summary)
    if result.sealed:
        yield DoctorCheck(f"{title}: mesh key", True, "accepted")
    elif key_file is None:
        yield DoctorCheck(f"{title}: mesh key", True, "this mesh has none")
    else:
        advice = "start its nodes with the key, or join it with --insecure"
        yield DoctorCheck(f"{title}: mesh key", False, "this mesh has no key, so it rejects yours", advice)
    yield _clock(title, result.ahead_s)
    yield _advertised(title, host, port, found, result, key_file)


def _clock(title: str, ahead_s: float | None) -> DoctorCheck:
    from meshnode.cluster.security.replay_protection import SKEW_S

    if ahead_s is None:
        return DoctorCheck(f"{title}: clock", True, "not reported")
    result = f"{abs(ahead_s):.1f} s {'ahead of' if ahead_s > 0 else 'behind'} ours"
    if abs(ahead_s) <= SKEW_S / 2:
        return DoctorCheck(f"{title}: clock", True, result)
    advice = (
        f"sync both clocks with NTP: with a mesh key, nodes more than {SKEW_S:g} s apart reject each other's messages"
    )
    return DoctorCheck(f"{title}: clock", False, result, advice)


def _advertised(
    title: str, host: str, port: int, found: list[str], result: ProbeResponse, key_file: Path | None
) -> DoctorCheck:
    """Check that a node is reachable at the address that it advertises through gossip."""
    from meshnode.cli.doctor.join_probe import ProbeResponse, probe_node

    name = f"{title}: advertised address"
    advertised_host, advertised_port = split_address(result.address)
    advice = f"{start_with(f'--advertise {host}')}, or another address by which all nodes reach it"
    targets = _resolve(advertised_host)
    if isinstance(targets, str):
        return DoctorCheck(name, False, f"{result.address}: {targets}", advice)
    if advertised_port == port and set(targets) & set(found):
        return DoctorCheck(name, True, result.address)
    if _loopback(targets) and not _loopback(found):
        return DoctorCheck(
            name, False, f"{result.address} is a loopback address, so other hosts cannot reach it", advice
        )
    again = next(
        (answer for one in targets if isinstance(answer := probe_node(one, advertised_port, key_file), ProbeResponse)),
        None,
    )
    if again is None:
        return DoctorCheck(name, False, f"{result.address} is unreachable from here", advice)
    if again.node_id != result.node_id:
        return DoctorCheck(name, False, f"{result.address} is {again.name}, another node", advice)
    return DoctorCheck(name, True, f"{result.address}, which also responds")


def _loopback(targets: list[str]) -> bool:
    return all(ipaddress.ip_address(target).is_loopback for target in targets)


def _resolve(host: str) -> list[str] | str:
    try:
        infos = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError as error:
        return (error.strerror or str(error)).lower()
    return sorted({str(info[4][0]) for info in infos})


def _map_concurrently[T, R](probe: Callable[[T], R], targets: Iterable[T]) -> list[R]:
    """Map a probe over targets concurrently, preserving order, so that timeouts overlap."""
    from concurrent.futures import ThreadPoolExecutor

    with ThreadPoolExecutor(MAX_CONCURRENT_PROBES) as pool:
        return list(pool.map(probe, targets))


def _tcp_error(host: str, port: int) -> str | None:
    try:
        with socket.create_connection((host, port), PROBE_TIMEOUT_S):
            return None
    except TimeoutError:
        return f"no answer within {PROBE_TIMEOUT_S:g} s"
    except OSError as error:
        return (error.strerror or str(error)).lower()
