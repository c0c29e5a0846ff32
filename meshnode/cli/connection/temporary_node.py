"""A temporary in-process node for a command, either standalone with an app or as a client of a mesh."""

from __future__ import annotations

import functools
import os
import socket
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar, cast

import click

from meshnode.cli.common.output import print_status
from meshnode.cli.connection.http_client import NodeTarget, get
from meshnode.cli.node.options import load
from meshnode.core.addresses import join_address, split_address
from meshnode.core.host.node_registry import LocalNode, find_any, running
from meshnode.core.host.system_info import working_directory
from meshnode.errors import MeshError

if TYPE_CHECKING:
    from meshnode import Node
    from meshnode.core.config.node import Config

Command = TypeVar("Command", bound=Callable[..., Any])

#: Settings that a client must share with its mesh.
_SHARED = ("key_file", "bind", "insecure", "gossip_profile", "gossip_transport", "direct_links")

_mesh_key_option = click.option(
    "--mesh-key",
    "key_file",
    metavar="FILE",
    type=click.Path(path_type=Path),
    help="The mesh key. Defaults to the key of a local node in that mesh.",
)


def temporary_node_options(to_do: str) -> Callable[[Command], Command]:
    """Add the flags that configure a temporary node."""
    options = (
        click.option(
            "--app",
            metavar="MODULE:ATTR",
            help=f"{to_do.capitalize()} in this process with this app. No node is needed. With --detach, the run "
            "takes this folder to the hosts.",
        ),
        click.option(
            "--seed", metavar="HOST:PORT", multiple=True, help=f"Join this node's mesh as a client, and {to_do} there."
        ),
        _mesh_key_option,
    )

    def with_options(command: Command) -> Command:
        for option in reversed(options):
            command = option(command)
        return command

    return with_options


def seed_options(command: Command) -> Command:
    """Add --seed and --mesh-key to a command that uses the HTTP API. They make its `node` a temporary client."""

    @functools.wraps(command)
    def with_client(*, seed: tuple[str, ...], key_file: Path | None, node: str | None, **others: Any) -> Any:
        with connect_node(node, seed, key_file) as target:
            return command(node=target, **others)

    return cast("Command", client_options(with_client))


def client_options(command: Command) -> Command:
    """Add --seed and --mesh-key, for a command that calls `connect_node` itself."""
    seed_option = click.option(
        "--seed", metavar="HOST:PORT", multiple=True, help="Join this node's mesh as a client. No local node is needed."
    )
    return seed_option(_mesh_key_option(command))


@contextmanager
def connect_node(node: str | None, seeds: tuple[str, ...], key_file: Path | None) -> Iterator[NodeTarget]:
    """Provide the node for a command's HTTP requests: the one named, or with seeds, a temporary client."""
    if not seeds:
        yield node
        return
    if node is not None:
        raise click.BadParameter("cannot be combined with --node; give one of them", param_hint="--seed")
    with _http_client_node(temporary_node_config(None, seeds, key_file, http=True)) as client:
        yield client


@contextmanager
def _http_client_node(config: Config) -> Iterator[LocalNode]:
    """Run a node in a background thread. It is not registered, so other commands do not find it."""
    from meshnode.core.logs import configure_logs
    from meshnode.node.blocking_client import BlockingMesh

    class Client(BlockingMesh):
        def endpoint(self) -> LocalNode:
            ready = self._node.ready
            fingerprint = ready.get("tls_fingerprint")
            return LocalNode(ready["http"], self._node.token, tls=bool(fingerprint), tls_fingerprint=fingerprint)

    configure_logs(config.log_level)
    client = Client(config)
    with client:
        yield client.endpoint()


def temporary_node_config(
    app: str | None, seeds: tuple[str, ...], key_file: Path | None, *, http: bool = False
) -> Config:
    """Build a temporary node's configuration, copying connection settings from a local member of the mesh.

    Raises ConfigError.
    """
    given: dict[str, Any] = {"role": "client" if seeds else "node", "seeds": seeds or None, "app": app}
    given |= {"port": 0, "http": http, "http_bind": "127.0.0.1", "log_level": "warning", "key_file": key_file}
    config = load(None, **given)
    if not config.seeds:
        return config
    joined = settings_of_mesh(config.seeds)
    taken = {name: joined[name] for name in _SHARED if config.sources[name] == "default" and joined.get(name)}
    return load(None, **{**given, **taken}) if taken else config


@asynccontextmanager
async def run_temporary_node(config: Config) -> AsyncIterator[Node]:
    """Run a temporary node, reporting progress while it joins."""
    import asyncio

    from meshnode import Node
    from meshnode.node.join_progress import report_join_progress

    def report(seeds: str, seconds_left: int) -> None:
        print_status(f"{seeds} has not accepted the join yet; trying for {seconds_left} s more")

    node = Node(config)
    progress = asyncio.create_task(report_join_progress(config, report))
    try:
        await node.start()
    finally:
        progress.cancel()
    try:
        yield node
    finally:
        await node.stop()


def gossip_of(node: str | None) -> str:
    """Return the gossip address of the named or local node. Raises MeshError."""
    target = find_any(node)
    if target.gossip:
        return target.gossip
    node_id = get(target, "/status")["node_id"]
    address: str = next(one["address"] for one in get(target, "/members") if one["node_id"] == node_id)
    return address


def settings_of_mesh(seeds: Sequence[str]) -> Mapping[str, Any]:
    """Return the settings of a local node whose mesh includes one of the seeds, or an empty mapping."""
    if not (nodes := running()):
        return {}
    addresses = {address for seed in seeds for address in _addresses_of(seed)}
    for node in nodes:
        try:
            if node.gossip in addresses or any(member["address"] in addresses for member in get(node, "/members")):
                values: dict[str, Any] = get(node, "/config")["values"]
                return {**values, "key_file": resolve_node_path(values.get("key_file"), node)}
        except MeshError:
            continue  # the node is stopping or busy; try the next
    return {}


def _addresses_of(seed: str) -> set[str]:
    """Return a seed as written and as the numeric addresses that members advertise."""
    host, port = split_address(seed)
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)
    except OSError:
        return {seed}  # the join will report the error
    return {seed, *(join_address(str(info[4][0]), port) for info in found)}


def resolve_node_path(file: str | None, node: LocalNode) -> str | None:
    """Resolve a path against a local node's working directory."""
    if file is None or node.pid is None or os.path.isabs(file):
        return file
    return os.path.join(working_directory(node.pid) or "", file)
