"""Binds a node's channels, gossip socket and HTTP listener, and builds its membership record.

Everything is bound before the node is announced, so port conflicts surface first.
"""

from __future__ import annotations

import contextlib
import socket
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING

import msgspec

from channels import forks
from channels.errors import AddressInUse
from channels.spec import Timing
from channels.transport import ChannelName, Channels
from channels.zeromq import open_channels
from consensus.machines import formats
from meshnode import __version__
from meshnode.cluster.membership.messages import Record
from meshnode.cluster.membership.release_info import NOT_REACHED, PROTOCOL_LEVEL, ReleaseInfo
from meshnode.cluster.membership.udp_transport import open_socket
from meshnode.cluster.relay.monitor import Policy
from meshnode.cluster.relay.network import RelayNetwork
from meshnode.cluster.security.factory import has_own_key
from meshnode.core.addresses import join_address, split_address
from meshnode.core.host.host_traits import has_battery, is_batch_job
from meshnode.errors import ConfigError, from_fault
from meshnode.node.core.addresses import GOSSIP, HTTP, advertised_port, default_host, host_of, local_address, may_move
from meshnode.node.core.admission import INTERNAL_PREFIX

if TYPE_CHECKING:
    from meshnode.cluster.security.keyed_mesh import MeshSecurity
    from meshnode.core.config.node import Config
    from meshnode.node.core.dispatch import Dispatch

PORT_ATTEMPTS = 20
_CHANNEL_OFFSETS: dict[ChannelName, int] = {"inference": 1, "coordination": 2, "telemetry": 3, "real_time": 4}


class Profile(msgspec.Struct, frozen=True, kw_only=True):
    """The sockets and the parts of the membership record that depend on a node's features."""

    listen_http: Callable[[str, int], socket.socket] | None = None
    programs: tuple[str, ...] = ()
    tags: Mapping[str, str] = {}
    accepts_apps: bool = False
    default_cache: bool = False


class BoundSockets(msgspec.Struct, frozen=True):
    """A node's bound sockets."""

    channels: Channels
    gossip: socket.socket
    network: RelayNetwork
    http_listener: socket.socket | None  # None: this node serves no HTTP
    http: str | None  # the local "host:port" of the HTTP listener


async def bind(
    node_id: str,
    config: Config,
    profile: Profile,
    dispatch: Dispatch,
    secured: MeshSecurity | None,
    stack: AsyncExitStack,
) -> BoundSockets:
    """Bind all sockets and register their cleanup on `stack`. Raises ConfigError."""
    base = config.port
    policy = Policy(
        config.seeds, config.outbound_only, may_move(config), lambda: default_host(config), has_own_key(config)
    )
    network = RelayNetwork(node_id, secured.envelope if secured else None, policy)
    with _as_config_error():
        channels = await open_channels(
            node_id,
            bind=config.bind,
            base_port=base,
            handler=dispatch.handle,
            make_error=from_fault,
            left=dispatch.left,
            security=secured.allowlist.security if secured else None,
            timing=Timing(extensible=(INTERNAL_PREFIX,)),
            tunnels=network,
        )
        stack.push_async_callback(channels.close)
        dispatch.attach(channels)
        gossip, tcp_listener = _bind_base_port(config)
        stack.callback(forks.own_listener(gossip).close)
        if tcp_listener is not None:
            stack.callback(forks.own_listener(tcp_listener).close)
    local = {name: local_address(config.bind, _port_of(address)) for name, address in channels.addresses.items()}
    network.use_sockets(gossip, tcp_listener, local)
    listener = None
    if profile.listen_http is not None:
        listener = stack.enter_context(profile.listen_http(config.http_bind, base + HTTP if base else 0))
    return BoundSockets(
        channels,
        gossip,
        network,
        listener,
        None if listener is None else local_address(config.http_bind, listener.getsockname()[1]),
    )


def _bind_base_port(config: Config) -> tuple[socket.socket, socket.socket | None]:
    """Bind the gossip socket and, if needed and free, the same TCP port for relaying and direct links."""
    port = config.port + GOSSIP if config.port else 0
    for tries_left in reversed(range(1 if port else PORT_ATTEMPTS)):
        gossip = open_socket(config.bind, port, transport=config.gossip_transport)
        if config.gossip_transport == "tcp":
            return gossip, gossip
        if config.role != "node" or config.outbound_only:
            break
        with contextlib.suppress(AddressInUse, ConfigError):
            return gossip, open_socket(config.bind, gossip.getsockname()[1], transport="tcp")
        if tries_left:
            gossip.close()  # any port will do, so another one is tried
    return gossip, None


def record_of(
    node_id: str, node_name: str, config: Config, bound: BoundSockets, *, profile: Profile, public_key: bytes
) -> Record:
    """Return the record that this node announces on joining. `public_key` is empty in an unencrypted mesh."""
    host = host_of(config)

    def advertised(name: ChannelName, address: str) -> str:
        return f"tcp://{join_address(host, advertised_port(config, _CHANNEL_OFFSETS[name], _port_of(address)))}"

    started = time.time_ns() // 1_000
    return Record(
        node_id=node_id,
        name=node_name,
        incarnation=started,
        address=join_address(host, advertised_port(config, GOSSIP, bound.gossip.getsockname()[1])),
        started=started,
        role=config.role,
        channels={name: advertised(name, address) for name, address in bound.channels.addresses.items()},
        http=bound.http or "",
        tags=ReleaseInfo(
            release=__version__,
            format=formats.NEWEST,
            home="" if config.variables_url is None else NOT_REACHED,
            direct_links=config.direct_links,
            voter=config.voter,
            battery=has_battery(),
            batch_job=is_batch_job(),
            diskless=config.data_dir is None,
            outbound_only=config.outbound_only,
            accepts_apps=profile.accepts_apps,
            protocol_level=PROTOCOL_LEVEL,
            default_cache=profile.default_cache,
        ).add_to({**config.tags, **profile.tags}),
        programs=profile.programs,
        key=public_key,
    )


def _port_of(address: str) -> int:
    return split_address(address.removeprefix("tcp://"))[1]


@contextlib.contextmanager
def _as_config_error() -> Iterator[None]:
    try:
        yield
    except AddressInUse as error:
        raise ConfigError(str(error)) from None
