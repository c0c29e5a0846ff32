"""The four channels, declared as data. No other module in this package refers to a channel by name.

| channel      | port | pattern                          | loss rule                          | order             |
|--------------|------|----------------------------------|------------------------------------|-------------------|
| inference    | +1   | request, streamed reply, cast    | no silent loss: reply or error     | none              |
| coordination | +2   | request, cast; all acknowledged  | retried until the deadline         | first in first out|
| telemetry    | +3   | publish and subscribe by topic   | oldest dropped, counted            | per sender, topic |
| real_time    | +4   | publish, direct cast             | newest wins by key, stale dropped  | per sender        |

Separate sockets still share one thread and event loop. These fields isolate the channels:

    chunk_window     Limits the bytes of large bodies in flight per peer. Small chunks count for more than their
                     size, because each costs as many calls as a large one.
    drain, drain_s   Bound reads by time as well as count: 64 packets of 256 KiB block the loop for tens of
                     milliseconds. Bounding sends likewise cuts a publisher's p99 loop delay from 7 ms to 0.6 ms.
    share            Stops a telemetry flood from saturating a small machine. The excess queues at the sender,
                     which drops the oldest.
    packet_bytes     Bounds uninterruptible decode and dispatch time. Halving it costs 13% of telemetry throughput.
    slice_s, nice    With more busy threads than cores, a waking thread waits about 3 ms. `nice` has a cost when other
                     programs saturate the CPU: inference p90 is then 0.3 ms at 0, 1.9 ms at 5 and 3.4 ms at 12.
                     A channel with a slice is urgent: when it has input, the others yield after their current packet.

Alternatives that were measured and rejected ("latency" is that of urgent messages):

- Yielding the CPU after each bulk batch raises latency, because the thread then waits longer.
- Batching telemetry for 1 ms saves a twelfth of its CPU time, but the bursts raise latency.
- SCHED_IDLE for the inference I/O thread cuts latency by a quarter, but beside a busy program the thread gets
  0.3% of a core, and switching back needs a privilege.
- SCHED_BATCH for bulk I/O threads adds nothing to `nice`, even with 20 ms slices: urgent messages wait for the event
  loops. In place of `nice` it moves 18% more 64 KiB bodies, but raises latency by a third.
- An inference `share` of 0.5 or 0.25 does not cut latency, and 0.25 halves throughput.
- Long time slices during bulk work and short ones before waiting raise latency.
- Yielding the CPU after each urgent send has no measurable effect.
"""

from __future__ import annotations

from typing import Literal, TypeAlias

import msgspec

from channels.transport import ChannelName

#: Policy for messages that a peer cannot accept now.
#:   refuse: raise `Overloaded` immediately.   retry: queue until acknowledged; reject when the queue is full.
#:   oldest: drop the oldest queued message.   newest: keep the newest message per key; drop stale ones.
LossRule: TypeAlias = Literal["refuse", "retry", "oldest", "newest"]

KIB = 1024
MIB = 1024 * KIB
#: Timeouts that cannot observe the progress of a message allow for a link this slow (200 kbit/s).
SLOWEST_BYTES_PER_S = 25_000


class ChannelSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The configuration of one channel. Sizes are in bytes, times in seconds.

    port_offset: added to the node's base port.
    queue_messages, queue_bytes: per-peer queue limits, above which the loss rule applies.
    in_flight: outstanding requests per peer and direction, above which `Overloaded` is raised.
    body_bytes: maximum body size.
    chunk_from: larger bodies are sent in chunks of up to `chunk_bytes` (0: never).
    chunk_window: chunks in flight per peer; grows on high-latency links (`channels.chunk_pacing`).
    packet_bytes: batch size limit, which bounds how long one decode blocks the event loop.
    drain, drain_s: packet and time limits per socket wake-up. The time limit also applies to sends to one peer.
    wire_packets: full packets queued per peer and direction. Small where stale data is worse than lost data.
    share: fraction of event loop time that receiving may use.
    slice_s, nice: time slice and niceness of the I/O thread (`channels.thread_priority`).
    replay: messages retained per topic for late subscribers.
    stale_s: age at which a queued publication is dropped.
    """

    name: ChannelName
    port_offset: int
    loss_rule: LossRule
    queue_messages: int = 4096
    queue_bytes: int = 64 * MIB
    in_flight: int = 1024
    body_bytes: int = 4 * MIB
    chunk_from: int = 0
    chunk_bytes: int = MIB
    chunk_window: int = 2
    packet_bytes: int = 256 * KIB
    drain: int = 64
    drain_s: float = 0.001
    wire_packets: int = 256
    replay: int = 0
    stale_s: float = 30.0
    share: float = 1.0
    slice_s: float = 0.0
    nice: int = 0


class Limits(msgspec.Struct, frozen=True, kw_only=True):
    """Resource limits of one channel. Every rejection is typed and counted.

    peers: inbound and outbound links.
    topics: published topics, and subscribed prefixes per peer.
    frames: frames per packet.
    serving: concurrent incoming requests from all peers.
    """

    peers: int = 4096
    topics: int = 4096
    frames: int = 2
    serving: int = 8192


class Timing(msgspec.Struct, frozen=True, kw_only=True):
    """Link timeouts and intervals, in seconds.

    connect_s: connect timeout, after which queued requests fail with `Unreachable`.
    handshake_s: the timeout once TCP has connected. Longer, because reconnecting would only burden a slow peer.
    idle_s: idle timeout; a quarter of this for a briefly used link. Links reopen on next use.
    heartbeat_s: heartbeat interval. A link is down once TCP has acknowledged nothing for three intervals (on Linux), or
        no whole packet has arrived for fifteen, which leaves time for a large packet on a slow link.
    extensible: prefixes of the commands whose timeout excludes the time that a chunked request or response takes, for
        as long as the transfer makes progress.
    retry_s, retry_max_s: initial and maximum retransmission backoff.
    refresh_s: interval for resending subscriptions, so that a restarted publisher learns them.
    housekeeping_s: interval for checking idle links and subscriptions.
    """

    connect_s: float = 3.0
    handshake_s: float = 12.0
    idle_s: float = 60.0
    heartbeat_s: float = 2.0
    retry_s: float = 0.2
    retry_max_s: float = 2.0
    refresh_s: float = 2.0
    housekeeping_s: float = 1.0
    extensible: tuple[str, ...] = ()


INFERENCE = ChannelSpec(
    name="inference",
    port_offset=1,
    loss_rule="refuse",
    in_flight=4096,
    body_bytes=64 * MIB,
    chunk_from=32 * KIB,
    packet_bytes=16 * KIB,
    drain=2,
    drain_s=0.0001,
    nice=8,
)
COORDINATION = ChannelSpec(
    name="coordination", port_offset=2, loss_rule="retry", packet_bytes=16 * KIB, drain=128, slice_s=0.0001
)
TELEMETRY = ChannelSpec(
    name="telemetry",
    port_offset=3,
    loss_rule="oldest",
    body_bytes=MIB,
    packet_bytes=8 * KIB,
    drain=16,
    drain_s=0.0001,
    share=0.3,
    nice=5,
    wire_packets=64,
    replay=16,
)
REAL_TIME = ChannelSpec(
    name="real_time",
    port_offset=4,
    loss_rule="newest",
    queue_messages=1024,
    body_bytes=64 * KIB,
    packet_bytes=32 * KIB,
    drain=128,
    wire_packets=16,
    replay=1,
    stale_s=1.0,
    slice_s=0.0001,
)

CHANNELS: tuple[ChannelSpec, ...] = (INFERENCE, COORDINATION, TELEMETRY, REAL_TIME)
