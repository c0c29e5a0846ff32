"""Moves an outbound-only member off a silent relay, well before its connections time out.

A missed heartbeat alone may be due to a slow link, so the member moves only if another relay responds and its own then
still does not. A move breaks the calls in flight, which would survive a short stall. So it also needs one of these:

- A write or a read is waiting for the leader, such as the renewal of a session.
- No call is in flight, and the relay's host accepts no connection, so that more than its process has stalled.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from channels.transport import Channels
from meshnode.cluster.membership.service import Membership
from meshnode.cluster.relay.network import RelayNetwork
from meshnode.core.logs import get_logger
from meshnode.node.core.admission import is_work

log = get_logger("meshnode.relay")

RETRY_S = 0.25


async def leave_silent_relays(
    network: RelayNetwork, membership: Membership, channels: Channels, awaits_leader: Callable[[], bool]
) -> None:
    """Replace the relay whenever it goes silent. Runs until cancelled."""

    def reset_links() -> None:
        for peer in channels.reset_links("its relay went silent"):
            membership.announce_to(peer)  # so that it closes the links that it has dialed

    network.uplink.on_replaced = reset_links  # a frozen relay's host keeps the tunnels open
    while True:
        await network.uplink.wait_overdue()
        is_urgent = awaits_leader()
        if is_urgent or not _has_calls(channels):
            with suppress(OSError):
                endpoint = await network.uplink.find_replacement(if_stalled=is_urgent)
                if endpoint is not None:
                    log.warning(
                        "the relay does not respond; moving to another", was=network.uplink.endpoint, relay=endpoint
                    )
                    await network.monitor.change_relay(endpoint)
                    reset_links()
        await asyncio.sleep(RETRY_S)


def _has_calls(channels: Channels) -> bool:
    inference = channels["inference"]
    peers = filter(inference.is_linked, channels.peers())
    return any(is_work(command) for peer in peers for command in inference.in_flight_with(peer))
