"""Updates requests, queues and subscriptions when a link comes up, a link is lost or a peer restarts."""

from __future__ import annotations

import time
from collections.abc import Callable

from channels.coarse_timer import CoarseTimer
from channels.direct_link import ReorderBuffer
from channels.direct_link_pool import DirectLinkPool
from channels.envelope import Goodbye, Subscribe
from channels.errors import Fault
from channels.outbox import Outbox
from channels.peers import Peer, Peers
from channels.pending_requests import PendingRequests
from channels.request_handling import RequestServer
from channels.sending import ChannelSender
from channels.topics import Topics
from channels.transport import ChannelName
from channels.wire import Path


class LinkEvents:
    """Handles link events for one channel. `left(peer)` is called when a peer becomes unreachable."""

    def __init__(
        self,
        name: ChannelName,
        peers: Peers,
        outbox: Outbox,
        sending: ChannelSender,
        topics: Topics,
        pending: PendingRequests,
        service: RequestServer,
        alarm: CoarseTimer,
        direct_links: DirectLinkPool,
        left: Callable[[str], None] | None,
    ) -> None:
        self._name = name
        self._peers = peers
        self._outbox = outbox
        self._sending = sending
        self._topics = topics
        self._pending = pending
        self._service = service
        self._alarm = alarm
        self._direct_links = direct_links
        self._left = left

    def ready(self, peer: Peer) -> None:
        """Send our subscriptions and queued messages to a peer that has become reachable."""
        now = time.monotonic()
        wanted = self._topics.wanted()
        if wanted:
            peer.subscribed_at = now
        # Send even without subscriptions: the first packet identifies us and confirms the link.
        self._outbox.push(peer, Subscribe(wanted), 0)
        self._sending.resume(peer, now)

    def lost(self, peer: Peer, why: str) -> None:
        """Handle a lost link or a failed connection attempt."""
        self._outbox.abandon(peer)
        self._direct_links.lost(peer)
        self._topics.forget(peer)
        is_gone = self._peers.get(peer.id) is not peer
        if self._sending.delivery is None or is_gone:
            # Requests already sent may or may not have run; queued ones did not.
            fault = Fault("unreachable", f"{peer.id} is unreachable on {self._name}: {why}", 0.1)
            self._pending.fail_all(fault, peer)
            self._service.cancel_all(peer)
            self._sending.give_up(peer, lambda: self._pending.error(fault))
            if peer.path is not None and not is_gone:
                # The peer may be sending on the remaining path and cannot tell that its responses are lost.
                reason = f"the peer lost the link that it responded on ({self._name}); the request may have run"
                self._outbox.push(peer, Goodbye(Fault("unreachable", reason, 0.1)), 0)
        else:
            self._alarm.set()
        if self._left is not None:
            self._left(peer.id)

    def restarted(self, peer: Peer, path: Path) -> None:
        """Reset the state of a restarted peer, detected by a new epoch on `path`."""
        peer.last_event = 0
        peer.arrivals = ReorderBuffer()
        peer.topics.clear()
        delivery = self._sending.delivery
        unacked = delivery.requests(peer) if delivery is not None else ()
        moved = self._peers.close_old_paths(peer, path)
        if moved or delivery is not None:
            # Requests sent on this path, and unacknowledged ones, will reach the new process.
            fault = Fault("unreachable", f"{peer.id} restarted before responding; the request may have run")
            self._pending.fail_all(fault, peer, but=unacked)
        if delivery is not None:
            delivery.restarted(peer)
        if moved:
            self._direct_links.lost(peer)
            self._sending.chunks.reset(peer)
            self.ready(peer)

    def reached_old_process(self, path: Path) -> None:
        """Close a path that turns out to lead to a process that the peer has replaced."""
        self._peers.fail_path(path, time.monotonic(), "it has restarted; the request may have run")

    def send_subscriptions(self, since: float | None = None) -> None:
        """Send our subscriptions to all peers, or only to those not updated after `since`."""
        now = time.monotonic()
        for peer in self._peers:
            if peer.here or (since is not None and peer.subscribed_at > since):
                continue
            if peer.path is not None:
                peer.subscribed_at = now
                self._outbox.push(peer, Subscribe(self._topics.wanted()), 0)
            elif self._topics.wanted():
                self._peers.open(peer, now)
                self._alarm.set()
