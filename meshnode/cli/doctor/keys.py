"""The `doctor` checks for mismatched mesh keys and missing protection."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from meshnode.cli.connection.http_client import get
from meshnode.cli.doctor.findings import DoctorCheck
from meshnode.core.host.join_settings import resolve_node_path
from meshnode.core.host.node_registry import LocalNode
from meshnode.core.host.setup_advice import start_with
from meshnode.errors import ConfigError, MeshError


@dataclass(frozen=True)
class NodeKeys:
    """The ids of the keys that a node accepts and of those in its key file, primary key first.

    accepted: empty if the node has no key or does not respond. unread: the error from reading its file, if any.
    """

    node: LocalNode
    accepted: Sequence[str] = ()
    file: Path | None = None
    held: Sequence[str] = ()
    unread: str = ""

    @property
    def name(self) -> str:
        """The node's display name."""
        return self.node.name or self.node.http

    def usable_file(self, given: Path | None) -> Path | None:
        """Return a key file that the node accepts: the given one, else its own, else None."""
        if given is not None and _agree(_ids(given), self.accepted):
            return given
        return self.file if self.held and _agree(self.held, self.accepted) else None


def keys_of(node: LocalNode) -> NodeKeys:
    """Fetch a node's active keys and read its key file."""

    try:
        accepted = get(node, "/security").get("keys", [])
        used = resolve_node_path(get(node, "/config")["values"].get("key_file"), node)
    except MeshError:
        return NodeKeys(node)  # the health check reports an unresponsive node
    if used is None:
        return NodeKeys(node, accepted)
    try:
        return NodeKeys(node, accepted, Path(used), _ids(Path(used)))
    except ConfigError as error:
        return NodeKeys(node, accepted, Path(used), unread=str(error))


def check_exposure(node: LocalNode) -> list[DoctorCheck]:
    """Return a hint for each of the node's own security warnings."""
    try:
        warnings = get(node, "/security").get("warnings", [])
    except MeshError:
        return []  # the health check reports an unresponsive node
    name = node.name or node.http
    return [DoctorCheck(f"{name}: {one['subject']}", True, one["problem"], one["advice"]) for one in warnings]


def check_keys(nodes: Sequence[NodeKeys], given: Path | None) -> Iterator[DoctorCheck]:
    """Compare each node's keys with the given file, its own file and its peers."""
    reference: dict[str | None, NodeKeys] = {}  # the first consistent node of each mesh
    for one in nodes:
        if not one.accepted:
            continue
        if (problem := _check_key_files(one, given)) is not None:
            yield problem
            continue
        first = reference.setdefault(one.node.mesh_id, one)
        if not _agree(first.accepted, one.accepted):
            yield DoctorCheck(
                f"{one.name}: mesh key",
                False,
                f"it uses {one.accepted[0]}, but {first.name} in the same mesh uses "
                f"{first.accepted[0]}, so they cannot communicate",
                f"copy {first.file} to {one.file}, or the other way round, then `meshnode keys reload` there",
            )


def _check_key_files(one: NodeKeys, given: Path | None) -> DoctorCheck | None:
    title, uses = f"{one.name}: mesh key", f"it uses {one.accepted[0]}"
    if given is not None:
        if _agree(held := _ids(given), one.accepted):
            return None
        advice = (
            f"pass its own file, {one.file}, with --mesh-key (or MESHNODE_KEY_FILE); or, to use the "
            f"other key, {start_with(f'--mesh-key {given}')}"
        )
        return DoctorCheck(title, False, f"{uses}, and {given} has {', '.join(held)}", advice)
    if one.node.pid is None:
        return None  # a remote node's file cannot be read from here
    if one.unread:
        return DoctorCheck(title, True, f"{uses}; {one.unread}", "pass the file with --mesh-key to enable more checks")
    if not _agree(one.held, one.accepted):
        advice = f"reload its key file: meshnode keys reload --node {one.name}"
        return DoctorCheck(title, False, f"{uses}, but its file {one.file} now has {', '.join(one.held)}", advice)
    return None


def _agree(some: Sequence[str], others: Sequence[str]) -> bool:
    """Return whether two nodes can communicate: each accepts the other's primary key, or either has no key."""
    return not some or not others or (some[0] in others and others[0] in some)


def _ids(file: Path) -> list[str]:
    from meshnode.cluster.security.keyfile import load_keys

    return [key.key_id for key in load_keys(file).keys]
