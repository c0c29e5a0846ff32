"""Periodic timeout checks and housekeeping for one channel.

While calls or messages are pending, a sweep every 25 ms handles deadlines, cancellations and retries. An idle channel
has no timer. If only streams and incoming requests are active, the sweep runs at their earliest deadline, or after a
second. Housekeeping closes idle links and refreshes subscriptions once a second, while there are any.
"""

from __future__ import annotations

import asyncio
import time

from channels.coarse_timer import CoarseTimer
from channels.direct_link_pool import DirectLinkPool
from channels.envelope import Cancel
from channels.errors import Fault
from channels.link_events import LinkEvents
from channels.peers import MAX_SWEEP_GAP_S, Peer, Peers
from channels.pending_requests import PendingRequests
from channels.request_handling import RequestServer
from channels.sending import ChannelSender
from channels.spec import Timing
from channels.timer_alignment import next_aligned_time
from channels.topics import Topics
from channels.transport import ChannelName

LATER_S = 1.0
#: A sweep visits every pending call, so with thousands of them it runs less often: after this long for each.
GAP_PER_CALL_S = 50e-6


class TimeoutSweep:
    """Runs the timeout sweep and housekeeping of one channel."""

    def __init__(
        self,
        name: ChannelName,
        timing: Timing,
        alarm: CoarseTimer,
        peers: Peers,
        sending: ChannelSender,
        topics: Topics,
        pending: PendingRequests,
        service: RequestServer,
        links: LinkEvents,
        direct_links: DirectLinkPool,
    ) -> None:
        self._name = name
        self._timing = timing
        self._peers = peers
        self._sending = sending
        self._topics = topics
        self._pending = pending
        self._service = service
        self._links = links
        self._direct_links = direct_links
        self._alarm = alarm
        alarm.ring = self._sweep
        self._loop = asyncio.get_running_loop()
        self._housekeeping: asyncio.TimerHandle | None = None
        self._swept_at = 0.0
        peers.woken = self._schedule_housekeeping

    def stop(self) -> None:
        """Cancel all timers."""
        self._peers.woken = lambda: None
        if self._housekeeping is not None:
            self._housekeeping.cancel()
        self._alarm.close()

    def _schedule_housekeeping(self) -> None:
        if self._housekeeping is None:
            self._housekeeping = self._loop.call_at(
                next_aligned_time(self._loop, self._timing.housekeeping_s), self._housekeep
            )

    def _sweep(self) -> None:
        now, delivery = time.monotonic(), self._sending.delivery
        if now < self._swept_at + min(0.9 * MAX_SWEEP_GAP_S, GAP_PER_CALL_S * len(self._pending.calls)):
            self._sending.unblock()
            self._alarm.set()
            return
        self._swept_at = now
        for call_id, peer, was_cancelled in self._pending.abandoned(now):
            self._stop_waiting(call_id, peer, cancelled=was_cancelled)
        self._service.sweep(now)
        self._peers.sweep(now)
        busy = bool(self._pending.calls)
        for peer in self._peers.awake():
            waits = bool(peer.outbox)
            if delivery is not None and delivery.sweep(peer, now):
                waits = True
            if peer.path is None and (waits or self._sending.chunks.is_sending(peer.id)):
                self._peers.open(peer, now)
            busy = busy or waits or peer.opening is not None or peer.blocked
        self._sending.unblock()
        if busy:
            self._alarm.set()
            return
        ends = [one.deadline for waiting in (self._pending.streams, self._service.works) for one in waiting.values()]
        if ends:
            self._alarm.set_later(min(min(ends) - now, LATER_S))

    def _stop_waiting(self, call_id: int, peer: Peer, *, cancelled: bool) -> None:
        """End a cancelled or expired call and send a cancellation to the peer."""
        self._sending.chunks.abandon(peer, call_id)
        if cancelled:
            self._pending.fail(peer, call_id, None)
        else:
            never_seen = peer.path is None and not peer.epoch
            code, reason = ("unreachable", "no link to") if never_seen else ("deadline_exceeded", "no reply from")
            self._pending.fail(peer, call_id, Fault(code, f"{reason} {peer.id} on {self._name} before the timeout"))
        if peer.path is not None:
            self._sending.post(peer, Cancel(call_id), 0)

    def _housekeep(self) -> None:
        now = time.monotonic()
        self._housekeeping = None
        needed = self._peers.housekeep(now)
        self._direct_links.sweep(now)
        self._service.restore_windows()
        if self._topics.wanted():
            self._links.send_subscriptions(now - self._timing.refresh_s)
            needed = True
        if needed:
            self._schedule_housekeeping()
