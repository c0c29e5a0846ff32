"""What becomes of calls, queues and subscriptions when a link comes up, is lost, or leads to a new process."""

from __future__ import annotations

import time
from collections.abc import Callable

from channels.coarse_timer import Alarm
from channels.direct_link import ReorderBuffer
from channels.direct_link_pool import DirectLinkPool
from channels.envelope import Subscribe
from channels.errors import Fault
from channels.outbox import Outbox
from channels.peers import Peer, Peers
from channels.pending_requests import Asked
from channels.request_handling import Service
from channels.sending import Sending
from channels.topics import Topics
from channels.transport import ChannelName
from channels.wire import Path


class Links:
    """The consequences, for one channel. `left` hears of peers that become unreachable."""

    def __init__(
        self,
        name: ChannelName,
        peers: Peers,
        outbox: Outbox,
        sending: Sending,
        topics: Topics,
        asked: Asked,
        service: Service,
        alarm: Alarm,
        direct_links: DirectLinkPool,
        left: Callable[[str], None] | None,
    ) -> None:
        self._name = name
        self._peers = peers
        self._outbox = outbox
        self._sending = sending
        self._topics = topics
        self._asked = asked
        self._service = service
        self._alarm = alarm
        self._direct_links = direct_links
        self._left = left

    def ready(self, peer: Peer) -> None:
        """A peer can be reached: tell it what we subscribe to, and send what was kept for it."""
        now = time.monotonic()
        wanted = self._topics.wanted()
        if wanted:
            peer.subscribed_at = now
        # Even an empty packet goes out: it tells the other end who we are and that the link serves.
        self._outbox.push(peer, Subscribe(wanted), 0)
        self._sending.resume(peer, now)

    def lost(self, peer: Peer, why: str) -> None:
        """The link a peer was reached by is lost, or none came up."""
        self._outbox.abandon(peer)
        self._direct_links.lost(peer)
        self._topics.forget(peer)
        is_gone = self._peers.get(peer.id) is not peer
        if self._sending.delivery is None or is_gone:
            # Whether a request that had left was carried out there is not known; one that waited was not.
            fault = Fault("unreachable", f"{peer.id} is unreachable on {self._name}: {why}", 0.1)
            self._asked.fail_all(fault, peer)
            self._service.cancel_all(peer)
            self._sending.give_up(peer, lambda: self._asked.error(fault))
        else:
            self._alarm.set()
        if self._left is not None:
            self._left(peer.id)

    def restarted(self, peer: Peer, path: Path) -> None:
        """A packet that came by `path` names a new epoch: the peer is a new process, what the old one held is gone.

        If we send by another path, that one leads to the old process, whose end we have not noticed yet.
        """
        peer.last_event = 0
        peer.arrivals = ReorderBuffer()
        peer.topics.clear()
        delivery = self._sending.delivery
        kept = delivery.requests(peer) if delivery is not None else ()
        moved = self._peers.settle(peer, path)
        if moved or delivery is not None:
            # What was sent by this very path is for the new process, and so is what is still kept.
            fault = Fault("unreachable", f"{peer.id} restarted before it answered; it may have acted")
            self._asked.fail_all(fault, peer, but=kept)
        if delivery is not None:
            delivery.restarted(peer)
        if moved:
            self._direct_links.lost(peer)
            self._sending.chunks.reset(peer)
            self.ready(peer)

    def tell_subscriptions(self, since: float | None = None) -> None:
        """Tell all peers what we want; with `since`, those that were not told after it."""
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
