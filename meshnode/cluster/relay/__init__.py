"""Lets a node that can only dial out be a full member, through one TCP port of a reachable member: its relay.

    box (behind NAT)                    server, TCP 7700                  any other member
      session  ───────────────────────>  gossip, forwarded  <──────────>  its gossip socket
      one tunnel per ZeroMQ connection>  spliced            <──────────>  its channel sockets

Addressing. An outbound-only member advertises a virtual address that names its relay (`routes`). Switching to another
relay is therefore an ordinary change of address, which gossip spreads.

Gossip. The member keeps a session open to its relay (`session`, `uplink`), which forwards datagrams in both directions
(`server`). SWIM runs unchanged on top.

Channels. Each ZeroMQ connection gets its own TCP connection through the relay (`channels.tunnel`). To reach an
outbound-only member, the relay asks it over the session to open one. ZeroMQ's ROUTER sockets then route requests both
ways over that connection, whichever side opened it.

Security. The mesh key seals every request to a relay (`protocol`), and authenticates the header of every forwarded
datagram (`server`). Datagrams and CURVE connections stay encrypted and authenticated end to end, so a relay can drop
traffic, but it cannot read a channel or forge its sender. It connects only to the advertised addresses of members.

Stopping. A relay asks its members to move, or to finish their work, before it closes (`node.relay_handover`).
A member leaves a silent relay by itself (`node.relay_failover`).

Limits. The relay buffers 64 KiB per tunnel and direction, and stops reading when the receiver is slow. It drops
datagrams for a session that is not being read.

`reachability` asks a member whether this node can be dialed, and `monitor` repeats that when the network changes.
`network` assembles these parts behind the interfaces that membership and the channels use.
"""
