"""What the doctor finds of mesh keys: nodes that don't hear each other, or the doctor, have another key."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from meshnode.cli.doctor_findings import Check
from meshnode.cli.http_client import get
from meshnode.core.host.node_registry import LocalNode
from meshnode.errors import ConfigError, MeshError


@dataclass(frozen=True)
class NodeKeys:
    """Ids of the keys that a node accepts, and of those in its file; the first is the one to use.

    accepted: empty if it has no key, or does not tell. unread: why its file can't be read from here.
    """

    node: LocalNode
    accepted: Sequence[str] = ()
    file: Path | None = None
    held: Sequence[str] = ()
    unread: str = ""

    @property
    def name(self) -> str:
        """What people call the node."""
        return self.node.name or self.node.http

    def file_to_ask(self, given: Path | None) -> Path | None:
        """The file, of the one that was given and the node's own, with which it answers; None: neither."""
        if given is not None and _agree(_ids(given), self.accepted):
            return given
        return self.file if self.held and _agree(self.held, self.accepted) else None


def keys_of(node: LocalNode) -> NodeKeys:
    """What a node tells of its keys, and what its file holds now."""
    from meshnode.cli.temporary_node import seen_from_here

    try:
        accepted = get(node, "/security").get("keys", [])
        used = seen_from_here(get(node, "/config")["values"].get("key_file"), node)
    except MeshError:
        return NodeKeys(node)  # that it does not answer is told by its health
    if used is None:
        return NodeKeys(node, accepted)
    try:
        return NodeKeys(node, accepted, Path(used), _ids(Path(used)))
    except ConfigError as error:
        return NodeKeys(node, accepted, Path(used), unread=str(error))


def check_keys(nodes: Sequence[NodeKeys], given: Path | None) -> Iterator[Check]:
    """Each node's key beside the file that was given, its own file, and the other nodes of its mesh."""
    sound: dict[str | None, NodeKeys] = {}  # by mesh, the first
    for one in nodes:
        if not one.accepted:
            continue
        if (trouble := _of_files(one, given)) is not None:
            yield trouble
            continue
        first = sound.setdefault(one.node.mesh_id, one)
        if not _agree(first.accepted, one.accepted):
            yield Check(
                f"{one.name}: mesh key",
                False,
                f"it uses {one.accepted[0]}, and {first.name}, of the same mesh, {first.accepted[0]}: they don't hear "
                "each other",
                f"copy {first.file} to {one.file}, or the other way round, then `meshnode keys reload` there",
            )


def _of_files(one: NodeKeys, given: Path | None) -> Check | None:
    title, uses = f"{one.name}: mesh key", f"it uses {one.accepted[0]}"
    if given is not None:
        if _agree(held := _ids(given), one.accepted):
            return None
        advice = (
            f"name its own file, {one.file}, by --mesh-key (or MESHNODE_KEY_FILE); or, if it should be in the mesh of "
            f"that key, start it with --mesh-key {given}"
        )
        return Check(title, False, f"{uses}, and {given} has {', '.join(held)}", advice)
    if one.node.pid is None:
        return None  # it runs elsewhere, and so does its file
    if one.unread:
        return Check(title, True, f"{uses}; {one.unread}", "name the file by --mesh-key, to have more looked at")
    if not _agree(one.held, one.accepted):
        advice = f"have it read the file again: meshnode keys reload --node {one.name}"
        return Check(title, False, f"{uses}, and its file {one.file} has {', '.join(one.held)} by now", advice)
    return None


def _agree(some: Sequence[str], others: Sequence[str]) -> bool:
    """Whether each side accepts what the other uses; also where one has no key, for then no key is at fault."""
    return not some or not others or (some[0] in others and others[0] in some)


def _ids(file: Path) -> list[str]:
    from meshnode.cluster.security.keyfile import load_keys

    return [key.key_id for key in load_keys(file).keys]
