"""A node of the command's own, for what is done in this process: alone with an app, or a client of a mesh."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click

from meshnode import Node
from meshnode.cli.http_client import get
from meshnode.cli.node_options import load
from meshnode.cli.output import say
from meshnode.core.addresses import join_address, split_address
from meshnode.core.host.node_registry import running
from meshnode.errors import MeshError
from meshnode.node.join_progress import tell_while_joining

if TYPE_CHECKING:
    from meshnode.core.config.node import Config
    from meshnode.core.host.node_registry import LocalNode

Command = TypeVar("Command", bound=Callable[..., Any])

#: What a client needs as its mesh has it.
_SHARED = ("key_file", "bind", "insecure", "gossip_profile", "gossip_transport", "direct_links")


def own_node_options(to_do: str) -> Callable[[Command], Command]:
    """Flags of a command that does its work in this process, or as a client of a mesh; see `own_config`."""
    options = (
        click.option(
            "--app",
            metavar="MODULE:ATTR",
            help=f"{to_do.capitalize()} in this process with this app. No node is needed.",
        ),
        click.option(
            "--seed", metavar="HOST:PORT", multiple=True, help=f"Join this node's mesh as a client, and {to_do} there."
        ),
        click.option(
            "--mesh-key",
            "key_file",
            metavar="FILE",
            type=click.Path(path_type=Path),
            help="The mesh's key. Without it, that of a node of the mesh which runs here is taken.",
        ),
    )

    def with_options(command: Command) -> Command:
        for option in reversed(options):
            command = option(command)
        return command

    return with_options


def own_config(app: str | None, seeds: tuple[str, ...], key_file: Path | None) -> Config:
    """Settings of a node that joins by these seeds, or stays alone; how to join is taken from a local node of the mesh.

    Raises ConfigError.
    """
    given: dict[str, Any] = {"role": "client" if seeds else "node", "seeds": seeds or None, "app": app}
    given |= {"port": 0, "http": False, "log_level": "warning", "key_file": key_file}
    config = load(None, **given)
    if not config.seeds:
        return config
    joined = settings_of_mesh(config.seeds)
    taken = {name: joined[name] for name in _SHARED if config.sources[name] == "default" and joined.get(name)}
    return load(None, **{**given, **taken}) if taken else config


@asynccontextmanager
async def own_node(config: Config) -> AsyncIterator[Node]:
    """A node with these settings. Joining retries quietly; who waits for it is told what for."""

    def tell(seeds: str, seconds_left: int) -> None:
        say(f"{seeds} has not let us in yet; trying for {seconds_left} s more")

    node = Node(config)
    telling = asyncio.create_task(tell_while_joining(config, tell, pause_s=2.0))
    try:
        await node.start()
    finally:
        telling.cancel()
    try:
        yield node
    finally:
        await node.stop()


def settings_of_mesh(seeds: Sequence[str]) -> Mapping[str, Any]:
    """The settings of a node that runs here and knows one of the seeds as a member; none if there is no such node."""
    if not (nodes := running()):
        return {}
    places = {place for seed in seeds for place in _places_of(seed)}
    for node in nodes:
        try:
            if node.gossip in places or any(member["address"] in places for member in get(node, "/members")):
                values: dict[str, Any] = get(node, "/config")["values"]
                return {**values, "key_file": seen_from_here(values.get("key_file"), node)}
        except MeshError:
            continue  # it is just going, or too busy to answer: another may know
    return {}


def _places_of(seed: str) -> set[str]:
    """As people write it, and as members tell theirs: by number."""
    host, port = split_address(seed)
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)
    except OSError:
        return {seed}  # whoever joins by it will say so
    return {seed, *(join_address(str(info[4][0]), port) for info in found)}


def seen_from_here(file: str | None, node: LocalNode) -> str | None:
    """A file that a node was started with, whose directory need not be ours."""
    if file is None or os.path.isabs(file):
        return file
    try:
        return os.path.join(os.readlink(f"/proc/{node.pid}/cwd"), file)
    except OSError:
        return file
