"""What a node that has just started may have been meant to be: in the mesh beside it, or of another name."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from meshnode.core.host.node_registry import LocalNode
from meshnode.errors import ConfigError
from meshnode.mesh import Member


def doubts(me: Member, mesh_id: str, members: Iterable[Member], here: Iterable[LocalNode]) -> Iterator[str]:
    """What was likely forgotten, and what to do. members: of its mesh; here: the nodes that run on this machine."""
    others = [member for member in members if member.node_id != me.node_id and member.state == "alive"]
    beside = [node for node in here if node.node_id != me.node_id]
    if not others and (apart := [node for node in beside if node.mesh_id != mesh_id]):
        yield (
            f"this node is in a mesh of its own; to be in that of {apart[0].name}, which runs here, too, start it with "
            f"--seed {apart[0].gossip}"
        )
    running = {node.node_id for node in beside}
    for other in others:
        # One that was killed here a moment ago still counts as alive.
        is_gone = other.node_id not in running and _host(other) == _host(me)
        if other.name == me.name and not is_gone:
            yield f"another node is called {me.name}, too, at {other.address}; start one of them with another --name"


def instead_of_its_port(here: Iterable[LocalNode]) -> str:
    """What to add to "the port is taken": mostly a node has it that was started before, and one more is wanted."""
    node = next(iter(here), None)
    return f"; {node.name} runs here: one more joins it with --port 0 --seed {node.gossip}" if node is not None else ""


def refuse_pages(seeds: Iterable[str], here: Iterable[LocalNode]) -> None:
    """Raise ConfigError for a seed that is the page of a node here: it would be asked in vain until time is up."""
    pages = {node.http: node for node in here}
    for seed in seeds:
        if (node := pages.get(seed)) is not None:
            raise ConfigError(f"{seed} is the address of {node.name}'s page; join it with --seed {node.gossip}")


def _host(member: Member) -> str:
    return member.address.rpartition(":")[0]
