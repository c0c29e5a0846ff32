"""Transport: four ZeroMQ channels between nodes, one envelope, and an in-memory implementation.

    from channels.zeromq import open_channels
    node = await open_channels("node-a", handler=lambda incoming: incoming.body)
    node.set_peer("node-b", {"inference": "tcp://host-b:7701", ...})
    reply = await node["inference"].request("node-b", "echo", b"hello")

Each channel's guarantees are declared in `channels.spec`:

| channel      | port | for                        | message loss                        | order                |
|--------------|------|----------------------------|-------------------------------------|----------------------|
| inference    | +1   | requests, streams, bulk    | never silent: a response or error   | parts of a stream    |
| coordination | +2   | reliable messages          | retried until the deadline          | first in, first out  |
| telemetry    | +3   | high-volume, lossy         | oldest queued dropped, counted      | per sender and topic |
| real_time    | +4   | time-critical updates      | stale or superseded (by key)        | per sender           |

Not guaranteed: exactly-once delivery across a receiver restart (coordination redelivers unacknowledged messages); that
a request which was sent and then failed with `Unreachable` did not run; ordering between channels. A node does not
receive its own publications.

The path of a request: `router` creates a message and a future, tracked in `pending_requests`. `outbox` batches messages
per peer, `codec` encodes them, and a `wire` (`zmq_wire` or `memory`) carries the packet. The peer's `inbox` decodes it
and calls the handler, which `request_handling` runs to completion. Large and reliable messages go through `sending`;
small unbatched packets may bypass ZeroMQ on a `direct_link` (see `direct_link_pool`, `direct_handshake` and
`framed_tcp`). `peers` manages links, `link_events` reacts to link changes, and `timeout_sweep` checks deadlines on a
`coarse_timer`. `reliable_delivery`, `overflow_policy`, `chunks`, `streams` and `topics` implement the per-channel
behavior. `heartbeats` detects dead connections, `thread_priority` sets scheduler hints, `security` authenticates peers,
and `tunnel` carries connections to peers that cannot be dialed. `forks` closes sockets in forked children. Each module
imports only lower layers.

Wire protocol
=============

**Connections.** Each channel is a ROUTER bound to its own TCP port (ZMTP 3.1, NULL or CURVE). Connect a ROUTER or
DEALER to it whose routing id is the MessagePack array

    [version = 1, own node id, target node id, 8 random bytes, heartbeats? = false]

The random bytes are new for every connection. Under CURVE the node id must match the client's key. A connection with a
malformed id or the wrong target is closed. Connections are bidirectional: the bound side sends on the peer's connection
unless it has opened its own. Unregistered peers may connect and send requests.

**Heartbeats.** If the routing id announces heartbeats, the bound side responds to the first packet with one, and from
then on both sides send one every 2 s. It is a frame of five bytes: 0xC1, and the credit (little-endian) for the packets
read since the last one. A packet costs the length of its first frame plus 512. Senders stop when over 4 MiB are
outstanding, so send an extra heartbeat at least every 512 KiB. Any connection is closed after 30 s of silence.

**Packets.** One ZeroMQ message is one packet: a frame with the MessagePack array

    [version = 1, epoch, sent_at, [message, ...]]

and, if its first message is a Chunk, a second frame with the chunk's bytes. `epoch` is a random positive integer
below 2**63, drawn when the process starts: another one from the same node id means that it has restarted. `sent_at` is
the sender's wall clock in seconds (a float). Frames are limited to twice the largest of the channel's packet, chunk and
unchunked body size plus 64 KiB; larger ones cut the connection. The first packet after connecting may be empty, and
should be sent immediately, because it identifies the peer to the bound side.

**Messages** are arrays; the first element is the kind. Fields may be appended by later versions: skip what you do not
know, take the default for what is missing (`?`). Bodies are `bin`.
A fault is `[code, message, retry_after_s?, reason?]`.

     1 Request   [1, id, command, args, timestamp, deadline, stream? = false, context? = nil]
     2 Response  [2, id, success, result: bin if success, else a fault]
     3 Part      [3, id, index from 0, body]           of a streamed reply
     4 End       [4, id, number of parts, fault? = nil]
     5 Cancel    [5, id]                               the caller stopped waiting
     6 Credit    [6, id, parts]                        flow-control credit for a stream
     7 Event     [7, command, args, timestamp, deadline, sequence? = 0, key? = ""]
     8 Publish   [8, topic, sequence from 1, body, timestamp, deadline, key? = ""]
     9 Subscribe [9, {prefix: replay}]                 all subscriptions; resent every few seconds
    10 Ack       [10, epoch, sequence]                 cumulative acknowledgment
    11 Chunk     [11, transfer, index from 0, total size]
    12 ChunkAck  [12, transfer, index, fault? = nil]
    13 Window    [13, in_flight]                       limit on outstanding requests
    14 Goodbye   [14, fault]                           pending requests will get no response
    15 ChunkedMessage [15, transfer, chunks, message]  a message of kind 1, 2, 3 or 7 whose body was sent in chunks
    16 Reliable  [16, sequence, first, message]        a message of kind 1 to 8 with reliable delivery
    17 SequenceTrailer [17, place, taken]              last in a packet, while there is a direct link

**Time.** Clocks need not be synchronized. The receiver tracks the minimum of (own monotonic clock - sent_at) per epoch
and adds it to each deadline. Expired requests, events and publications are dropped. A suspended machine's clock falls
behind, which makes all its messages look expired. To detect this, a receiver that drops an expired message sends a
Request with an empty command, at most once a second. Any response reveals the offset, because it cannot predate the
request.

**Requests.** `id` is unique per sending process. Answer with one Response, or, if `stream`, with Parts and one End.
A reader starts with credit for 32 parts. A sender keeps at most 1024 requests outstanding (or as Window says).

**Chunks** (inference only). A body over 32 KiB is sent in chunks, one per packet. The sender sizes them to its link,
from 8 KiB to 1 MiB (`chunk_pacing`). The window per connection and direction is 2 unacknowledged chunks, or up to 16 on
high-latency links; a small chunk counts as at least a quarter.
ChunkedMessage follows the last chunk, in the same packet or a later one; a count of 0 aborts the transfer. Chunks are
acknowledged in arrival order. A ChunkAck with a fault rejects the transfer. The packet of a last chunk may also hold
ordinary messages with whole bodies, up to 200 KiB in all.

**Reliable delivery** (coordination only). Messages of kind 1 to 8 are wrapped in Reliable, except Events of protocols
that do their own retries. `sequence` starts at 1 or higher per epoch and receiver; `first` is the lowest unacknowledged
number. Deliver once and in order. Skip to `first` in a new epoch, or when it exceeds the expected number. Send one Ack
for each packet containing a Reliable: immediately, or within 25 ms if it held only Requests and Responses. Retransmit
all unacknowledged messages on a new connection; otherwise the oldest 64 after 0.2 s, doubling the delay up to 2 s.

**Direct links** (optional). Beside the ZeroMQ connection two peers may have a TCP connection of frames, each a length
(4 bytes, little-endian), a byte 0 and a packet; `direct_handshake` opens it. While a sender has a link, its packets end
with a SequenceTrailer. `place` is a sequence number across both connections. It starts at one more than a multiple of
2**40, higher for each link, and the first packet goes over ZeroMQ. Deliver packets in that order, once each; flush
buffered ones when a packet has no SequenceTrailer or begins a new link. `taken` is a cumulative acknowledgment. With
nothing to send, acknowledge within a second over ZeroMQ, in a packet whose only message is a SequenceTrailer with
`place` 0. When a link closes, retransmit unacknowledged packets over ZeroMQ, then send an empty packet. Close a link on
receiving an empty packet or a malformed frame.

**Topics.** A prefix covers a topic if it is equal to it, empty, ends in "." or "/", or is followed by one of these in
the topic. A subscriber drops duplicate and late messages and counts gaps.

Golden bytes of every message are in `tests/channels/test_envelope.py`; a JSON codec that passes the same suite shows
that MessagePack is replaceable.
"""
