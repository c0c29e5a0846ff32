"""Heartbeats and flow control for ZeroMQ connections, in place of ZeroMQ's own.

libzmq aborts the process if it sends or answers a ZMTP heartbeat on a connection that broke while its receive queue was
full (its issues 4364 and 3937). So we send none. Credit limits what a peer puts into that queue.

A heartbeat is an ordinary frame that returns the credit for the packets read since the previous one. The layers above
never see it, so it does not keep an idle link open. Only peers that have announced heartbeats get any.
"""

from __future__ import annotations

import asyncio
import math
import struct
from collections.abc import Callable

from channels.spec import MIB, ChannelSpec
from channels.timer_alignment import next_aligned_time
from channels.wire import Path

#: A marker that begins no MessagePack or JSON value, and the credit in bytes.
_HEARTBEAT, _MARKER = struct.Struct("<BI"), 0xC1
HEARTBEAT_BYTES = _HEARTBEAT.size
#: A packet costs this much credit beyond its first frame. Chunks have a window of their own.
PACKET_COST = 512
#: Credit is returned in this many steps per queue. Larger steps make a flooding sender bursty, which delays its loop.
RETURN_STEPS = 8
#: Credit for packets in transit. Linux buffers as much for a connection, so this does not slow a long link.
TRANSIT_BYTES = 4 * MIB
#: Counted in this node's own intervals, so that a stalled process does not blame its peers.
MAX_SILENT_INTERVALS = 15


def credit_in(frame: bytes) -> int | None:
    """Return the credit that a heartbeat carries, or None for any other frame."""
    if len(frame) != HEARTBEAT_BYTES or frame[0] != _MARKER:
        return None
    return int(_HEARTBEAT.unpack(frame)[1])


class Heartbeats:
    """Sends the heartbeats of one wire, and reports its silent paths.

    `paths()` lists the open paths, `send(path, frame)` returns whether it sent, and `fail(path, why)` closes one.
    """

    def __init__(
        self,
        spec: ChannelSpec,
        interval_s: float,
        paths: Callable[[], list[Path]],
        send: Callable[[Path, bytes], bool],
        fail: Callable[[Path, str], None],
    ) -> None:
        queue_bytes = spec.wire_packets * spec.packet_bytes
        self.return_bytes = min(queue_bytes, TRANSIT_BYTES) // RETURN_STEPS
        self._window = queue_bytes + TRANSIT_BYTES
        self._interval_s = interval_s
        self._paths = paths
        self._send = send
        self._fail = fail
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Run for as long as any path is open."""
        if self._timer is None:
            self._timer = self._loop.call_at(next_aligned_time(self._loop, self._interval_s), self._tick)

    def close(self) -> None:
        """Stop for good."""
        if self._timer is not None:
            self._timer.cancel()

    def received(self, path: Path, credit: int) -> None:
        """Record a heartbeat. The first one enables heartbeats and flow control on the path."""
        path.credit = min(self._window, path.credit + credit)

    def send(self, path: Path) -> None:
        """Send a heartbeat, if the peer understands them."""
        if path.credit == math.inf or self._send(path, _HEARTBEAT.pack(_MARKER, min(path.consumed, self._window))):
            path.consumed = 0

    def _tick(self) -> None:
        self._timer = None
        timeout_s = MAX_SILENT_INTERVALS * self._interval_s
        for path in self._paths():
            if not path.up:
                continue
            self.start()
            path.silent_intervals += 1
            if path.silent_intervals > MAX_SILENT_INTERVALS:
                self._fail(path, f"nothing arrived for {timeout_s:g} s")
            else:
                self.send(path)
