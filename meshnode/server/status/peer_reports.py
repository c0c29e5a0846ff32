"""Receives the status, slots and endpoint load of the nodes that a dashboard shows in detail.

Their number is bounded, so a viewer costs a large mesh no more than a medium one. The other nodes appear with what
gossip says about them. Only nodes of earlier releases are polled.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable, Collection, Sequence

from meshnode.core.fan_out import request_all
from meshnode.mesh import Member
from meshnode.models.endpoints.live_load import ENDPOINTS
from meshnode.models.routing.advertisements import Offer
from meshnode.server.node_protocol import ServedNode
from meshnode.server.status.node_status import STATUS, GetNodeStatus, NodeStatusReport

MAX_DETAILED = 100
POLL_INTERVAL_S = 1.0
POLL_TIMEOUT_S = 2.0
MAX_MISSED_POLLS = 2  # consecutive; telemetry is lossy


class PeerReports:
    """on_status: called with a node's id and its report, or None once it has none. on_offers: `offers` has changed."""

    def __init__(
        self, node: ServedNode, on_status: Callable[[str, NodeStatusReport | None], None], on_offers: Callable[[], None]
    ) -> None:
        self._mesh = node.mesh
        self._on_offers = on_offers
        self._statuses = node.mesh.live.watch_nodes(STATUS, on_status)
        self._endpoints = node.mesh.live.watch_nodes(ENDPOINTS, self._receive_offers)
        self._slots = node.mesh.watch_slots()
        self._polled: set[str] = set()
        self.offers: dict[str, dict[str, Offer]] = {}  # by node id and model

    def select(self, members: Sequence[Member], preferred: Collection[str | None], serving: Collection[str]) -> None:
        """Choose the nodes to follow. preferred: ids that come first. serving: the ids of the nodes with models."""
        me = self._mesh.me.node_id
        peers = (one for one in members if one.state in ("alive", "suspect") and one.node_id != me)
        chosen = heapq.nsmallest(
            MAX_DETAILED, peers, key=lambda one: (one.node_id not in preferred, one.role != "node")
        )
        current = [one for one in chosen if one.live_values]
        self._polled = {one.node_id for one in chosen if not one.live_values}
        self._statuses.set_nodes([one.node_id for one in current])
        self._slots.set_nodes([one.node_id for one in current if one.slots])
        self._endpoints.set_nodes(
            [node_id for node_id in (me, *(one.node_id for one in current)) if node_id in serving]
        )

    async def poll_earlier_releases(self, on_status: Callable[[str, NodeStatusReport | None], None]) -> None:
        """Request the status of the chosen nodes that cannot send it themselves, until cancelled."""
        missed: dict[str, int] = {}  # by node whose status is shown
        while True:
            replies = (await request_all(self._mesh, self._polled, GetNodeStatus(), timeout_s=POLL_TIMEOUT_S)).replies
            for node_id in missed.keys() - replies.keys():
                missed[node_id] += 1
                if missed[node_id] >= MAX_MISSED_POLLS or node_id not in self._polled:
                    del missed[node_id]
                    on_status(node_id, None)
            for node_id, status in replies.items():
                missed[node_id] = 0
                on_status(node_id, status)
            await asyncio.sleep(POLL_INTERVAL_S)

    def close(self) -> None:
        """Stop watching."""
        for watch in (self._statuses, self._endpoints, self._slots):
            watch.close()

    def _receive_offers(self, node_id: str, offers: list[Offer] | None) -> None:
        if offers is None:
            self.offers.pop(node_id, None)
        else:
            self.offers[node_id] = {offer.model: offer for offer in offers}
        self._on_offers()
