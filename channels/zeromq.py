"""Open the four channels of a node over ZeroMQ."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable

from channels.channel_set import ChannelSet
from channels.codec import Codec
from channels.errors import error_from_fault
from channels.router import Router
from channels.security import Security
from channels.spec import CHANNELS, ChannelSpec, Limits, Timing
from channels.thread_priority import LOOP_SLICE_S, set_time_slice
from channels.transport import ChannelName, Handler, MakeError
from channels.tunnel import Tunnels
from channels.zmq_wire import ZmqWire


def new_epoch() -> int:
    """Return a random nonzero number that distinguishes this process from others with the same node id."""
    return secrets.randbits(62) + 1


async def open_channels(
    node_id: str,
    *,
    bind: str = "127.0.0.1",
    base_port: int = 0,
    handler: Handler,
    make_error: MakeError = error_from_fault,
    security: Security | None = None,
    limits: Limits | None = None,
    timing: Timing | None = None,
    codec: Codec | None = None,
    left: Callable[[str], None] | None = None,
    tunnels: Tunnels | None = None,
    specs: tuple[ChannelSpec, ...] = CHANNELS,
) -> ChannelSet:
    """Bind the channels to `base_port` + 1 through + 4 (0: free ports) and serve `handler` on all of them.

    node_id: 1 to 100 bytes, unique in the mesh.
    bind: a local IPv4 or IPv6 address.
    make_error: converts a fault to the exception that callers see.
    security: enables CURVE on every socket; None disables encryption and authentication.
    left(peer): called when a link on any channel is lost or fails to connect, but not when an idle link closes.
    tunnels: carries the connections to peers that cannot be dialed at their addresses.

    Also requests short time slices for the event loop thread (`channels.thread_priority`). Raises ValueError for an
    invalid id, and AddressInUse if a port is taken, leaving nothing bound.
    """
    if not 0 < len(node_id.encode()) <= 100:
        raise ValueError(f"a node id must be 1 to 100 bytes long, got {node_id!r}")
    limits, timing = limits or Limits(), timing or Timing()
    host = f"[{bind}]" if ":" in bind and not bind.startswith("[") else bind
    epoch = new_epoch()
    routers: dict[ChannelName, Router] = {}
    wires: list[ZmqWire] = []
    try:
        for spec in specs:
            port = base_port + spec.port_offset if base_port else "*"
            address = f"tcp://{host}:{port}"
            wire = ZmqWire(node_id, spec, address, limits=limits, timing=timing, security=security, tunnels=tunnels)
            wires.append(wire)
            wire.receiver = routers[spec.name] = Router(
                node_id,
                spec,
                wire,
                handler,
                epoch=epoch,
                make_error=make_error,
                limits=limits,
                timing=timing,
                codec=codec,
                left=left,
            )
    except BaseException:
        for wire in wires:
            wire.close()
        await asyncio.gather(*(wire.terminated for wire in wires))
        raise

    set_time_slice(0, LOOP_SLICE_S)

    async def terminated() -> None:
        await asyncio.gather(*(wire.terminated for wire in wires))

    return ChannelSet(node_id, routers, terminated)
