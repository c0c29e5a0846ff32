"""Finds the `Config` arguments with which a client joins a mesh that this machine already belongs to."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from meshnode.core.addresses import join_address, split_address
from meshnode.core.host.inherited_settings import HOST_SETTINGS
from meshnode.core.host.local_cluster import cluster_apart_from, how_to_join
from meshnode.core.host.node_client import get_json
from meshnode.core.host.node_registry import (
    CLUSTER_STOPPED,
    LocalNode,
    are_one_mesh,
    has_cluster,
    my_nodes,
    running,
    running_elsewhere,
)
from meshnode.core.host.saved_mesh import load_saved_mesh
from meshnode.core.host.seeds_variable import SEEDS_VARIABLE
from meshnode.core.host.system_info import working_directory
from meshnode.errors import ConfigError, MeshError

NODE_STOPPED = "this machine's node is stopped, and its mesh has no other node to contact; start it: meshnode up"
USING_SAVED_MESH = "using the mesh of `meshnode up` or `join`, not the local cluster"
#: The tag of a command's node that has founded a mesh because it found none. Its script joins that mesh.
FALLBACK_TAG = "meshnode.fallback"
_LOCAL_TIMEOUT_S = 10.0


def settings_for_my_mesh(warn: Callable[[str], object], how_to_run_alone: str) -> dict[str, Any]:
    """Return the settings with which code that can also run alone joins this machine's mesh, or nothing if it has none.

    It stays with a saved mesh whose node is stopped, if that has other members.
    warn: is told if the code will run apart from the local cluster.

    Raises ConfigError if the mesh is down or cannot be joined: alone, the code would escape its locks and budgets.
    """
    saved = settings_for_saved_mesh()
    if saved is not None and saved["seeds"]:
        cluster = cluster_beside_saved_mesh()
        if cluster is not None:
            warn(f"{USING_SAVED_MESH}; {how_to_join(cluster)}")
        return saved
    try:
        nodes = my_nodes()
    except ConfigError, OSError:  # a process without a mesh needs no runtime directory
        nodes = []
    try:
        if nodes:
            return _settings_for_unsaved_mesh(nodes)
        if saved is not None or has_cluster():
            raise ConfigError(CLUSTER_STOPPED if saved is None else why_no_seed())
    except ConfigError as error:
        raise ConfigError(f"{error}; to run without a mesh, {how_to_run_alone}") from None
    return {}


def _settings_for_unsaved_mesh(nodes: list[LocalNode]) -> dict[str, Any]:
    """Return the settings for the mesh of these local nodes. Raises ConfigError if it cannot be joined unasked."""
    advice = f"to join {nodes[0].name}, give the seed {nodes[0].gossip}, and its key file if it has one"
    if not are_one_mesh(nodes):
        raise ConfigError(f"nodes of several meshes run on this machine; {advice}")
    for node in nodes:
        if node.pid == os.getpid():
            continue  # it may be waiting for this very thread
        try:
            needs_certificate = get_json(node, "/security", timeout_s=_LOCAL_TIMEOUT_S).get("certificates")
            settings = settings_for_node(node)
        except MeshError:
            continue  # the node is stopping or busy
        if needs_certificate:
            raise ConfigError(f"its members need a certificate; {advice}")
        return settings
    raise ConfigError(f"no node on this machine responds over HTTP; {advice}")


def cluster_beside_saved_mesh() -> dict[str, Any] | None:
    """Return a running node of the local cluster, if another mesh is saved. Raises ConfigError."""
    saved = load_saved_mesh()
    return None if saved is None else cluster_apart_from(saved.mesh_id)


def settings_for_saved_mesh() -> dict[str, Any] | None:
    """Return the settings for the saved mesh, or None if there is none. Raises ConfigError.

    "seeds" is empty if no member can be contacted; see `why_no_seed`.
    """
    if (saved := load_saved_mesh()) is None:
        return None
    mesh_id = saved.mesh_id
    for node in _other_processes():
        if node.mesh_id == mesh_id:
            try:
                return settings_for_node(node)
            except MeshError:
                continue  # the node is stopping or busy
    return saved.client_settings()


def why_no_seed() -> str:
    """Return the message for a saved mesh without a member to contact."""
    return running_elsewhere() or NODE_STOPPED


def settings_for_node(node: LocalNode) -> dict[str, Any]:
    """Return the settings for the mesh of a local or remote node. Raises MeshError if it does not respond."""
    node_id = node.node_id or get_json(node, "/status")["node_id"]
    members = get_json(node, "/members")
    member = next(one for one in members if one["node_id"] == node_id)
    seeds: tuple[str, ...] = (node.gossip or member["address"],)
    if member.get("outbound_only"):  # it accepts no connections, so join where it did
        relays = (part.get("relay") for part in get_json(node, "/health")["components"].values())
        given = get_json(node, "/config")["values"]["seeds"]
        seeds = tuple(dict.fromkeys([*(relay for relay in relays if isinstance(relay, str)), *given]))
    return {**(settings_for_seeds(seeds) if node.pid is None else _shared_settings(node)), "seeds": seeds}


def settings_for_seeds(seeds: Sequence[str]) -> dict[str, Any]:
    """Return the other settings for these seeds, if they belong to the mesh of a local node or to the saved mesh."""
    settings = _settings_for_known_mesh(seeds, running())
    settings.pop("seeds", None)
    return settings


def settings_for_variable(seeds: Sequence[str], warn: Callable[[str], object]) -> dict[str, Any]:
    """Return the settings for the mesh that MESHNODE_SEEDS names. Its members on this machine are seeds too.

    warn: is told if this machine has another mesh.
    """
    nodes = _other_processes()
    known = _settings_for_known_mesh(seeds, nodes)
    if not known and (nodes or load_saved_mesh() is not None):
        warn(f"using the mesh of {SEEDS_VARIABLE} ({seeds[0]}), not this machine's; for that, unset the variable")
    return known | {"seeds": tuple(dict.fromkeys([*seeds, *known.get("seeds", ())]))}


def local_member_of(seeds: Sequence[str], nodes: list[LocalNode]) -> LocalNode | None:
    """Return a local node that entered its mesh through one of these seeds, or knows a member there."""
    for node in nodes:
        if not set(seeds).isdisjoint(node.seeds):
            return node
    addresses = _addresses_of(*seeds) if nodes else set()
    for node in nodes:
        with suppress(MeshError):  # the node is stopping or busy
            if _listens_at(node, addresses):
                return node
            if any(one["address"] in addresses for one in get_json(node, "/members", timeout_s=_LOCAL_TIMEOUT_S)):
                return node
    return None


def _listens_at(node: LocalNode, addresses: set[str]) -> bool:
    """Return whether a local node has one of these gossip addresses, which may be on loopback. Raises MeshError."""
    if node.gossip in addresses:
        return True
    if node.gossip is None or join_address("127.0.0.1", split_address(node.gossip)[1]) not in addresses:
        return False
    return get_json(node, "/config", timeout_s=_LOCAL_TIMEOUT_S)["values"]["bind"] in ("0.0.0.0", "::")


def _other_processes() -> list[LocalNode]:
    """Return the local nodes, except one in this process, which may be waiting for this very thread."""
    try:
        return [node for node in running() if node.pid != os.getpid()]
    except ConfigError, OSError:  # a client needs no runtime directory
        return []


def _settings_for_known_mesh(seeds: Sequence[str], nodes: list[LocalNode]) -> dict[str, Any]:
    node = local_member_of(seeds, nodes)
    if node is not None:
        with suppress(MeshError):  # the node is stopping or busy
            return settings_for_node(node)
    saved = load_saved_mesh()
    if saved is None:
        return {}
    settings = saved.client_settings()
    return {} if _addresses_of(*seeds).isdisjoint(settings["seeds"]) else settings


def local_node_at(seeds: Sequence[str]) -> LocalNode | None:
    """Return the local node whose gossip address is the first seed, if any."""
    return next((node for node in running() if node.gossip in _addresses_of(seeds[0])), None)


def member_at(node: LocalNode, seeds: Sequence[str]) -> str | None:
    """Return the name of the live member at the first seed that has one. node: any member of the mesh.

    A forwarded port is no member's address, but in a mesh of one node it can only lead to that node.
    """
    members = [one for one in get_json(node, "/members") if one["state"] == "alive"]
    found = [one for seed in seeds for one in members if one["address"] in _addresses_of(seed)]
    if not found and len(servers := [one for one in members if one["role"] == "node"]) == 1:
        found = servers
    return found[0]["name"] if found else None


def resolve_node_path(file: str | None, node: LocalNode) -> str | None:
    """Resolve a path against a local node's working directory."""
    if file is None or node.pid is None or os.path.isabs(file):
        return file
    return os.path.join(working_directory(node.pid) or "", file)


def _shared_settings(node: LocalNode) -> dict[str, Any]:
    values = get_json(node, "/config")["values"]
    values["key_file"] = resolve_node_path(values.get("key_file"), node)
    values["variables_url"] = node.variables_url  # HTTP hides its password
    return {name: values[name] for name in HOST_SETTINGS if values.get(name)}


def _addresses_of(*seeds: str) -> set[str]:
    """Return seeds as written and as the numeric addresses that members advertise."""
    addresses = set(seeds)
    for host, port in map(split_address, seeds):
        with suppress(OSError):  # the join will report the error
            found = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)
            addresses.update(join_address(str(info[4][0]), port) for info in found)
    return addresses
