"""Per-peer state and connection management for one channel.

A peer uses the first path that comes up, whichever side opened it, until that path is lost. This preserves order and
needs only one connection per channel. Paths are opened on first use, reopened with backoff while messages are queued,
and closed when idle.

In a large mesh most peers are dormant: they have no path and no pending work. Periodic tasks skip them, so a thousand
peers cost no more than ten.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

from channels.direct_link import DirectLink, ReorderBuffer
from channels.errors import ChannelError
from channels.spec import Timing
from channels.statistics import Histogram, Traffic
from channels.wire import Path, Wire

#: How long a peer that was never introduced is remembered after its link was lost.
UNREGISTERED_TTL_S = 120.0
#: An inbound path is retired this fraction of the idle timeout before the peer closes it.
RETIRE_EARLY_FRACTION = 0.1
#: A briefly used path is closed after this fraction of `idle_s`.
MIN_IDLE_FRACTION = 0.25
#: Longest normal gap between sweeps. Any excess counts as an event loop stall.
MAX_SWEEP_GAP_S = 0.5
#: How much faster than ours a peer's clock may run before its deadlines look late.
DRIFT_PER_S = 1e-4


class Peer:
    """One peer on one channel."""

    __slots__ = (
        "address",
        "alone",
        "arrivals",
        "blocked",
        "clock_probed_at",
        "delivery",
        "direct_link",
        "dirty",
        "drifted_at",
        "epoch",
        "failures",
        "granted",
        "here",
        "id",
        "in_flight",
        "introduced",
        "key",
        "lag",
        "last_event",
        "opening",
        "out_bytes",
        "outbox",
        "path",
        "paths",
        "prefixes",
        "retired",
        "retired_at",
        "rtt",
        "rtt_s",
        "sent_at",
        "serving",
        "subscribed_at",
        "topics",
        "traffic",
        "try_at",
        "used_at",
        "window",
    )

    def __init__(self, node_id: str, window: int) -> None:
        self.id = node_id
        self.here = False  # this peer is the local node
        self.address = ""  # empty: inbound connections only
        self.key: bytes | None = None
        self.introduced = False  # by set_peer; else known only because it connected
        self.path: Path | None = None  # the path used for sending; always up
        self.paths: list[Path] = []  # all paths that are up
        self.opening: Path | None = None
        self.failures = 0
        self.try_at = -math.inf
        self.outbox: list[Any] = []
        self.out_bytes = 0
        self.dirty = False  # waits for this tick's flush
        self.blocked = False  # its path was full at the last attempt
        self.in_flight = 0  # our outstanding requests; in_flight <= window
        self.window = window
        self.serving = 0  # its requests that are running as tasks here
        self.granted = window
        self.epoch = 0  # identifies the peer's process; 0: no packet seen yet
        self.retired: deque[int] = deque(maxlen=8)  # epochs of its earlier processes
        self.retired_at = 0.0  # when the last epoch was retired
        # Minimum observed (our clock - its clock): skew plus minimum delay. Added to its deadlines to make them local.
        self.lag = math.inf
        self.drifted_at = math.inf  # when `lag` was last adjusted for clock drift; inf: never
        self.sent_at = math.inf  # timestamp of its last packet, on its clock
        self.clock_probed_at = -math.inf  # time of the last clock probe
        self.last_event = 0
        self.topics: dict[str, int] = {}  # last received sequence number by topic
        self.prefixes: dict[str, int] = {}  # its subscriptions
        self.subscribed_at = -math.inf
        self.delivery: Any = None
        self.traffic = Traffic()
        self.rtt = Histogram()
        self.rtt_s = 0.0
        self.used_at = -math.inf
        self.alone = 0  # recent unbatched, latency-sensitive packets sent to it
        self.direct_link: DirectLink | None = None
        self.arrivals: ReorderBuffer[Any] = ReorderBuffer()  # orders packets while there is a direct link

    def is_evictable(self) -> bool:
        """Whether the peer is disconnected and was never registered with `set_peer`."""
        return not self.introduced and self.path is None and self.opening is None

    def queued(self) -> int:
        """Return the number of unsent or, with reliable delivery, unacknowledged messages."""
        return len(self.delivery.waiting) if self.delivery else len(self.outbox)

    def is_dormant(self) -> bool:
        """Whether the peer has no connection and no pending work in either direction."""
        joined = self.paths or self.path is not None or self.opening is not None or not self.introduced
        return not (joined or self.in_flight or self.serving or self.queued())

    def drift(self, now: float) -> None:
        """Increase `lag` to allow for clock drift since the last call."""
        if not self.here:
            self.lag += DRIFT_PER_S * max(0.0, now - self.drifted_at)
            self.drifted_at = now

    def summary(self) -> dict[str, Any]:
        """Return this peer's statistics."""
        if self.path:
            link = "up"
        elif self.opening:
            link = "opening"
        else:
            link = "down"
        return {
            **self.traffic.summary(),
            "link": link,
            "in_flight": self.in_flight,
            "serving": self.serving,
            "queued": self.queued(),
            "queued_bytes": self.out_bytes,
            "rtt": {**self.rtt.summary(), "last_s": self.rtt_s},
        }


class Peers:
    """All peers of one channel. `lost(peer, why)` is called when a peer becomes unreachable.

    `woken()` is called when a peer becomes active; call `housekeep` periodically from then on, until it returns False.
    """

    woken: Callable[[], None] = staticmethod(lambda: None)

    def __init__(
        self,
        wire: Wire,
        timing: Timing,
        window: int,
        max_peers: int,
        *,
        ready: Callable[[Peer], None],
        lost: Callable[[Peer, str], None],
    ) -> None:
        self._wire = wire
        self._timing = timing
        self._window = window
        self._max_peers = max_peers
        self._ready = ready
        self._lost = lost
        self._peers: dict[str, Peer] = {}
        self._awake: dict[str, Peer] = {}  # active peers, plus those that just became dormant
        self.get = self._peers.get  # the only lookup on the request fast path
        self.gone = Traffic()  # traffic totals of removed peers
        self._swept_at = -math.inf

    def __iter__(self) -> Iterator[Peer]:
        return iter(list(self._peers.values()))

    def __len__(self) -> int:
        return len(self._peers)

    def awake(self) -> list[Peer]:
        """Return the active peers: those with a path or pending work."""
        return list(self._awake.values())

    def _wake(self, peer: Peer, now: float) -> None:
        if peer.id not in self._awake:
            self._awake[peer.id] = peer
            peer.drift(now)
            self.woken()

    def get_or_create(self, node_id: str) -> Peer:
        """Get or create a peer. At the limit, evict the oldest disconnected, unregistered one."""
        peer = self._peers.get(node_id)
        if peer is None:
            if len(self._peers) >= self._max_peers:
                absent = [one for one in self._peers.values() if one.is_evictable()]
                if absent:
                    self.forget(min(absent, key=lambda one: one.used_at).id, "it was evicted as inactive")
            peer = self._peers[node_id] = self._awake[node_id] = Peer(node_id, self._window)
            self.woken()
        return peer

    def introduce(self, node_id: str, address: str, key: bytes | None, now: float) -> Peer:
        """Set or update a peer's address, closing links to the previous one. Messages that await a link follow it."""
        peer = self.get_or_create(node_id)
        if peer.introduced:
            if (peer.address, peer.key) == (address, key):
                return peer
            if peer.opening is not None and address and not peer.paths:
                self._wire.disconnect(peer.opening)
                peer.opening = None  # nothing was sent, and the next sweep dials again
            # Close only outbound paths; inbound ones may already come from the new address.
            obsolete = [path for path in peer.paths if path.outbound and not (path.expiring and peer.key == key)]
            why = "it has restarted" if address == peer.address else f"it moved to {address}"
            self._close_paths(peer, why, obsolete)
        peer.address, peer.key, peer.introduced = address, key, True
        peer.failures, peer.try_at, peer.used_at = 0, -math.inf, now
        return peer

    def forget(self, node_id: str, why: str) -> None:
        """Close a peer's links and discard its state."""
        peer = self._peers.get(node_id)
        if peer is not None:
            self._close_paths(peer, why, peer.paths)
            del self._peers[node_id]
            self._awake.pop(node_id, None)
            self.gone.add(peer.traffic)
            self._lost(peer, why)

    def reset(self, why: str) -> list[str]:
        """Close every path, so that the next use dials without backoff. Return the ids of the active peers."""
        peers = [peer for peer in self.awake() if not peer.here]
        for peer in peers:
            peer.failures = 0
            peer.try_at = -math.inf
            self._close_paths(peer, why, peer.paths)
        return [peer.id for peer in peers]

    def _close_paths(self, peer: Peer, why: str, paths: list[Path]) -> None:
        opening, peer.opening = peer.opening, None
        lost = peer.path in paths or (opening is not None and peer.path is None)
        for path in [*paths, *([opening] if opening else [])]:
            self._wire.disconnect(path)
        peer.paths = [path for path in peer.paths if path not in paths]
        if peer.path not in peer.paths:
            peer.path = peer.paths[0] if peer.paths else None
        if lost:
            self._lost(peer, why)
            if peer.path is not None:
                self._ready(peer)

    def close_old_paths(self, peer: Peer, path: Path) -> bool:
        """Close the paths to a restarted peer's old process. Returns whether the sending path changed.

        `path` leads to the new process. So, presumably, does any path that came up after the old one's last message:
        both sides may have dialed at once.
        """
        old = [other for other in peer.paths if other is not path and other.received_before < peer.traffic.received]
        for other in old:
            self._wire.disconnect(other)
            peer.paths.remove(other)
        if peer.path in peer.paths:
            return False
        peer.path = path
        return True

    def fail_path(self, path: Path, now: float, why: str) -> None:
        """Close a path and handle it as lost."""
        self._wire.disconnect(path)
        self.on_down(path, now, why)

    def open(self, peer: Peer, now: float) -> None:
        """Start connecting to a peer, unless it is connected, connecting, in backoff or has no address."""
        self._wake(peer, now)
        if peer.path is None:
            self._dial(peer, now)

    def replace_path(self, peer: Peer, now: float, *, dial: bool) -> bool:
        """Send on a path that is not expiring, dialing one if asked to. Returns False if there is none yet.

        The old path stays open, so that nothing in flight is lost. Later packets may overtake it.
        """
        if peer.path is None or not peer.path.expiring:
            return True
        peer.paths.sort(key=lambda path: path.expiring)
        if not peer.paths[0].expiring:
            peer.path = peer.paths[0]
            return True
        if dial:
            self._dial(peer, now)
        return False

    def _dial(self, peer: Peer, now: float) -> None:
        if peer.opening is None and peer.address and now >= peer.try_at:
            try:
                peer.opening = self._wire.connect(peer.id, peer.address, peer.key)
            except ChannelError as error:
                self._failed(peer, now, str(error))
                return
            peer.opening.owner = peer

    def on_up(self, path: Path, now: float) -> None:
        """Register a new path, and send on it if the peer has no other."""
        peer = self.get_or_create(path.peer)
        self._wake(peer, now)
        path.owner = peer
        path.received_before = peer.traffic.received
        if peer.path is not None and peer.path.outbound and self._is_idle(peer, now, 2 * RETIRE_EARLY_FRACTION):
            self._close(peer, peer.path)  # the peer retired the old path and opened this one
        if not path.outbound:
            # A peer dials again only after it has given up its earlier path, whose end may never reach us.
            for abandoned in [one for one in peer.paths if not one.outbound and not one.expiring]:
                self.fail_path(abandoned, now, "it has reconnected")
        peer.used_at = now
        if peer.opening is path:
            peer.opening = None
        peer.paths.append(path)
        peer.failures = 0
        peer.try_at = -math.inf
        if peer.path is None:
            peer.path = path
            self._ready(peer)

    def on_down(self, path: Path, now: float, why: str) -> None:
        """Remove a lost path and fail over to another, if any."""
        peer = path.owner
        if peer is None:
            return
        if path in peer.paths:
            peer.paths.remove(path)
        if peer.opening is path:
            self._failed(peer, now, why)
        elif peer.path is path:
            peer.path = peer.paths[0] if peer.paths else None
            # Messages in flight on the lost path are gone even if another path is up.
            self._lost(peer, why)
            if peer.path is not None:
                self._ready(peer)

    def _failed(self, peer: Peer, now: float, why: str) -> None:
        peer.opening = None
        peer.failures += 1
        backoff_s = min(self._timing.retry_max_s, self._timing.retry_s * 2 ** min(peer.failures - 1, 10))
        peer.try_at = now + backoff_s
        if peer.path is None:
            self._lost(peer, why)

    def sweep(self, now: float) -> None:
        """Abort connection attempts that have timed out.

        Event loop stalls do not count, because after a stall the sweep runs before pending input is read.
        """
        before, self._swept_at = self._swept_at, now
        for peer in self.awake():
            path = peer.opening
            if path is None:
                continue
            path.opened_at += max(0.0, now - max(before, path.opened_at) - MAX_SWEEP_GAP_S)
            timeout_s = self._timing.connect_s if path.source < 0 else self._timing.handshake_s
            if now - path.opened_at > timeout_s:
                self._wire.disconnect(path)
                # A tunnel's own address is on this machine, and would mislead.
                route = f"to {peer.address}" if path.address == peer.address else "through the relay"
                self._failed(peer, now, f"no connection {route} within {timeout_s:g} s")

    def housekeep(self, now: float) -> bool:
        """Close idle paths, mark dormant peers and adjust for clock drift. Returns whether to run again."""
        self.close_idle(now)
        needed = False
        for peer in self.awake():
            peer.alone = 0
            peer.drift(now)
            is_narrowed = peer.granted < self._window
            if peer.is_dormant() and not is_narrowed:
                del self._awake[peer.id]
            elif is_narrowed or not peer.here:
                needed = True
        return needed

    def close_idle(self, now: float) -> None:
        """Close idle outbound paths and remove unregistered peers that have not reconnected.

        An inbound path is retired shortly before the peer closes it, so new messages open a new path instead of racing
        with the close. It is reused if the peer sends on it. An unregistered peer is remembered for a while so that its
        retransmissions are recognized as duplicates.
        """
        for peer in self.awake():
            path = peer.path
            if peer.is_evictable() and now - peer.used_at > UNREGISTERED_TTL_S:
                self.forget(peer.id, "it did not reconnect")
            if path is None:
                continue
            if path.outbound:
                if self._is_idle(peer, now, 0.0):
                    self._close(peer, path)
            elif peer.address and self._is_idle(peer, now, RETIRE_EARLY_FRACTION):
                peer.path = None

    def _is_idle(self, peer: Peer, now: float, early: float) -> bool:
        """Whether the peer's path has no pending work and has exceeded its idle timeout, less the fraction `early`.

        The timeout equals the time the path was in use, within bounds: a path that served one request rarely serves
        another, and every open path costs heartbeats.
        """
        if peer.in_flight or peer.serving or peer.queued() or (peer.path is not None and peer.path.persistent):
            return False
        idle_timeout_s = self._timing.idle_s
        if peer.path is not None:
            idle_timeout_s = min(
                idle_timeout_s, max(MIN_IDLE_FRACTION * idle_timeout_s, peer.used_at - peer.path.opened_at)
            )
        return now - peer.used_at > idle_timeout_s * (1 - early)

    def _close(self, peer: Peer, path: Path) -> None:
        self._wire.disconnect(path)
        peer.paths.remove(path)
        peer.path = peer.paths[0] if peer.paths else None
