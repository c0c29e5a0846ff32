"""Hints for common startup mistakes: a missing or wrong seed, or a port in use."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from meshnode.core.host.local_cluster import running_cluster_nodes
from meshnode.core.host.node_registry import LocalNode
from meshnode.core.host.setup_advice import uses_up
from meshnode.errors import ConfigError
from meshnode.mesh import Member


def startup_warnings(
    me: Member, mesh_id: str, members: Iterable[Member], local_nodes: Iterable[LocalNode]
) -> Iterator[str]:
    """Yield warnings about likely mistakes, given the mesh's members and the local nodes."""
    others = [member for member in members if member.node_id != me.node_id and member.state == "alive"]
    in_cluster = [node["node_id"] for node in running_cluster_nodes()]  # the node itself has warned of those
    other_local = [node for node in local_nodes if node.node_id not in (me.node_id, *in_cluster)]
    if not others and (in_other_mesh := [node for node in other_local if node.mesh_id != mesh_id]):
        yield (
            f"this node is in a mesh of its own; to join the local node {in_other_mesh[0].name}, start it with "
            f"--seed {in_other_mesh[0].gossip}"
        )


def port_conflict_hint(local_nodes: Iterable[LocalNode]) -> str:
    """Return a hint for a port conflict, which usually means that the user wants a second local node."""
    if (node := next(iter(local_nodes), None)) is None:
        return ""
    advice = "`meshnode leave` stops it" if uses_up() else f"add another node with --port 0 --seed {node.gossip}"
    return f"; {node.name} is running here: {advice}"


def reject_http_seeds(seeds: Iterable[str], local_nodes: Iterable[LocalNode]) -> None:
    """Raise ConfigError if a seed is a local node's HTTP address, because joining would only time out."""
    nodes = list(local_nodes)
    gossip = {node.gossip for node in nodes}  # with free ports, one node's UDP port can equal another's TCP port
    pages = {node.http: node for node in nodes if node.http not in gossip}
    for seed in seeds:
        if (node := pages.get(seed)) is not None:
            raise ConfigError(f"{seed} is the address of {node.name}'s dashboard; join it with --seed {node.gossip}")
